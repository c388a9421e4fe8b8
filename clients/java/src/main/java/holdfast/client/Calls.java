package holdfast.client;

import java.util.concurrent.Semaphore;

/** What the calls outside the session share. */
final class Calls {
  /** Each occupies a thread of the client, and without TLS a socket. Further callers wait. */
  private static final int MAX_RUNNING = 64;

  final Cluster cluster;
  final Lane lane;
  final Semaphore room = new Semaphore(MAX_RUNNING, true);

  /** How long the latest answer has taken. */
  volatile double took;

  Calls(Cluster cluster) {
    this.cluster = cluster;
    lane = new Lane(cluster);
  }

  /** Makes a call that may be repeated after any doubt. */
  Answer make(Request request, double deadline, Runnable check) throws InterruptedException {
    return new Call(this, true, deadline, check).make(request);
  }
}
