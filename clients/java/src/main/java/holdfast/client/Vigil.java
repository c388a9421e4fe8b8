package holdfast.client;

import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.function.Consumer;

/**
 * Has the session's member checked when that is silent while a caller waits. It belongs to the
 * session's thread.
 */
final class Vigil {
  /** A session with a waiting request gets a heartbeat after each quiet second. */
  private static final double HEARTBEAT_PATIENCE = 1.5;

  private final Cluster cluster;
  private final Executor session;
  private final Consumer<Link> onStall;
  private Dial watched;
  private Future<?> check;
  private double quietSince;

  /** Each check doubles the patience, until the member sends anything. */
  private double factor;

  /** The consumer gets the link of a member that has answered first, and must release it. */
  Vigil(Cluster cluster, Executor session, Consumer<Link> onStall) {
    this.cluster = cluster;
    this.session = session;
    this.onStall = onStall;
  }

  /** The watched member has sent something. */
  void heard(double now) {
    cancel();
    quietSince = now;
    factor = 1;
  }

  /**
   * Returns when it is due again.
   *
   * @param dial the stream or the newest attempt, or null
   * @param channel that of the stream, or null
   * @param expectingSince since when a command has had no response
   * @param hasQueued whether a request waits behind another one
   */
  double watch(double now, Dial dial, Channel channel, double expectingSince, boolean hasQueued) {
    if (dial == null || !dial.equals(watched) || cluster.identity.home() == null) {
      watched = dial;
      heard(now);
    }
    double dueAt =
        Math.min(
            Math.max(quietSince, expectingSince) + factor * Check.PATIENCE,
            hasQueued ? quietSince + factor * HEARTBEAT_PATIENCE : Clock.NEVER);
    if (dial == null || Double.isInfinite(dueAt)) {
      cancel();
      return Clock.NEVER;
    }
    boolean hasStalledForCalls = channel != null && cluster.stalls.concerns(dial.link);
    if (check == null && (now >= dueAt || hasStalledForCalls)) {
      begin(dial.link, channel == null ? Request.PROBE : channel.probe());
    }
    return check == null ? dueAt : Clock.NEVER;
  }

  void cancel() {
    if (check != null) {
      check.cancel(true);
      check = null;
    }
  }

  private void begin(Link own, Request probe) {
    Future<?>[] self = new Future<?>[1];
    own.retain();
    self[0] =
        cluster
            .context
            .threads()
            .submit(
                () -> {
                  Link winner = new Check(cluster, own, probe).run(() -> true);
                  session.execute(() -> ended(self[0], own, winner));
                  return null;
                },
                own::release);
    check = self[0];
  }

  private void ended(Future<?> ended, Link own, Link winner) {
    boolean isWanted = ended.equals(check);
    if (isWanted) {
      check = null;
      quietSince = cluster.context.clock().now();
      factor *= 2;
    }
    if (isWanted && !winner.equals(own)) {
      onStall.accept(winner);
    } else {
      winner.release();
    }
  }
}
