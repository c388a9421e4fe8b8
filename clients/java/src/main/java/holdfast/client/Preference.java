package holdfast.client;

/**
 * Decides when a session returns to its client's preferred address. Failovers alone would gather a
 * fleet on one member, whose failure would then displace all clients at once. A return follows a
 * renewal and ends before the next, so it leaves a stream only while the validity is longest.
 */
final class Preference {
  /** The time that a move or a return has to find its member. */
  static final double MAX_MOVE = 5;

  // The pause doubles with each return that is not refused, for a member that is slow or flaps.
  private static final double MIN_PAUSE = 5;
  private static final double MAX_PAUSE = 300;

  /** The clients of a restarted member return over this time. */
  private static final double SPREAD = 30;

  /** So long at the preferred address resets the pause. */
  private static final double SETTLED = 60;

  /** Holds must outlast a return by this time, in which the client can still attach elsewhere. */
  private static final double MARGIN = 2;

  private boolean isAway;
  private int returns;
  private double attachedAt = Clock.NEVER;
  private double pausedFrom = Clock.NEVER;

  /** Whether a new search tries the preferred address first. */
  boolean beginsSearch() {
    return isAway && returns == 0;
  }

  void attached(double now) {
    attachedAt = now;
    postpone(now);
  }

  void renewed(double now, boolean isAwayNow) {
    isAway = isAwayNow;
    if (!isAway) {
      returns = now >= attachedAt + SETTLED ? 0 : returns;
      postpone(now);
    }
  }

  /** A member that is down has no cost from a return, and needs its share when it is back. */
  void refused() {
    returns = Math.max(returns - 1, 0);
  }

  /**
   * Follows the answer to a renewal. Returns when the return ends, which is past if none is due.
   */
  double beginReturn(double now, double sentAt, Timing timing, double stopAt) {
    double limit = Math.min(timing.renewalInterval(), MAX_MOVE);
    double pause = Math.min(Math.scalb(MIN_PAUSE, returns), MAX_PAUSE);
    // A slow cluster has no time to spare for handshakes.
    boolean isSlow = now - sentAt > limit / 5;
    if (!isAway || now < pausedFrom + pause || isSlow || stopAt < sentAt + limit + MARGIN) {
      return Clock.LONG_AGO;
    }
    returns++;
    postpone(now);
    return sentAt + limit;
  }

  private void postpone(double now) {
    pausedFrom = now + SPREAD * Math.random();
  }
}
