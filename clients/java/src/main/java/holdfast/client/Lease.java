package holdfast.client;

import holdfast.client.Identity.Home;

/** One session's lease, and until when its holds are valid. Only the session's thread renews it. */
final class Lease {
  /** The part of the TTL that the client relies on. The rest covers the drift of clocks. */
  private static final double TRUSTED = 0.95;

  final long id;
  final double ttl;
  final double grace;
  private volatile Home home;
  private volatile double renewedAt = Clock.LONG_AGO;

  Lease(long id, double ttl, Settings settings) {
    this.id = id;
    this.ttl = ttl;
    grace = settings.grace.orElse(ttl / 5);
  }

  /** A renewal counts from its sending. */
  void renewed(double sentAt, Home confirming) {
    renewedAt = sentAt;
    home = confirming;
  }

  /** The cluster that has last confirmed it. */
  Home home() {
    return home;
  }

  double renewedAt() {
    return renewedAt;
  }

  /** Until then, no other client can get its locks. */
  double validUntil() {
    return renewedAt + TRUSTED * ttl;
  }

  /** When work must stop without a further renewal. */
  double stopAt() {
    return validUntil() - grace;
  }
}
