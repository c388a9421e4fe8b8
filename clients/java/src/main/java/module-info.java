/** Locks, elections, shards, live settings and jobs that run once, in a Holdfast cluster. */
module holdfast.client {
  requires java.net.http;

  exports holdfast.client;
}
