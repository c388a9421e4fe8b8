package holdfast.client;

import java.lang.System.Logger.Level;
import java.util.Optional;

/** Why the session is not attached, and the events about that. Only its thread changes it. */
final class Trouble {
  /** A failover or an election usually takes less, and needs no warning. */
  private static final double MIN_OUTAGE = 5;

  private final Cluster cluster;
  private final Threads threads;
  private volatile String text = "no response yet";
  private double warnAt;

  Trouble(Cluster cluster) {
    this.cluster = cluster;
    threads = cluster.context.threads();
    // A start needs no warning before connect would have failed.
    warnAt = cluster.context.clock().now() + Cluster.MIN_CONNECT_TIMEOUT;
  }

  Optional<String> get() {
    String own = text;
    return Optional.ofNullable(cluster.identity.home() == null ? cluster.trouble : own);
  }

  void note(Address address, Answer failure, double now) {
    boolean isNews = text == null;
    String latest = address + ": " + failure.message();
    text = latest;
    cluster.identity.noteAttached(false);
    if (isNews) {
      warnAt = now + MIN_OUTAGE;
      threads.log(Level.DEBUG, "disconnected", () -> "the client has no session: " + latest);
    }
  }

  /** A wait without a limit has no error that could show an outage. */
  void warnIfLong(double now) {
    if (text != null && now >= warnAt) {
      warnAt = Clock.NEVER;
      threads.warn("disconnected", "the client has no session, and keeps trying: " + get().get());
    }
  }

  void end(Address address, Lease lease) {
    cluster.identity.noteAttached(true);
    if (text != null) {
      text = null;
      String session = "the session " + Long.toHexString(lease.id);
      Level level = Double.isInfinite(warnAt) ? Level.WARNING : Level.DEBUG;
      threads.log(level, "connected", () -> session + " is attached at " + address);
    }
  }
}
