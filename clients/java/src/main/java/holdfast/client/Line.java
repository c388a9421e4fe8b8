package holdfast.client;

/**
 * The session's present stream. It decides when to renew, and when an answer is late. It belongs to
 * the session's thread, and reads no clock.
 */
final class Line {
  final Dial dial;

  /** Null until the member's first message. */
  Channel channel;

  boolean isAttached;
  boolean isOverdue;
  boolean isCloseSent;

  /** When the unanswered Open, Attach, Ping or Close was sent. */
  double sentAt;

  double heardAt = Clock.LONG_AGO;
  double moveUntil = Clock.LONG_AGO;
  double returnUntil = Clock.LONG_AGO;

  /** Whether a fault may have made many clients renew together. */
  boolean mayBeInStep;

  private double jitter;

  Line(Dial dial) {
    this.dial = dial;
    sentAt = dial.sentAt;
  }

  /**
   * A caller that waits in vain brings the Ping forward, which shows whether the stream still
   * works.
   *
   * @param patience for how long a caller may get no response
   */
  double pingAt(Lease lease, Timing timing, double expectingSince, double patience) {
    if (!isAttached || sentAt < Clock.NEVER) {
      return Clock.NEVER;
    }
    double usual = lease.renewedAt() + timing.renewalInterval() - jitter;
    return Math.min(usual, Math.max(lease.renewedAt() + patience, expectingSince + patience / 2));
  }

  /** The limit applies to a renewal, and the patience to a caller. */
  double lateAt(double limit, double expectingSince, double patience) {
    if (isOverdue) {
      return Clock.NEVER;
    }
    // The answer to an Attach has a message for each request, which may be thousands.
    double since = isAttached ? sentAt : Math.max(sentAt, heardAt);
    return Math.min(since + limit, Math.max(since, expectingSince) + patience);
  }

  /**
   * Notes the answer to a renewal. After an Attach or a stall, a quick one moves the next Ping to a
   * random time, because clients that renew together would also notice a hung member together.
   */
  void renewed(double now, Lease lease, Timing timing) {
    sentAt = Clock.NEVER;
    isOverdue = false;
    double left = lease.renewedAt() + timing.renewalInterval() - now;
    boolean isSlow = left < timing.renewalInterval() / 2;
    jitter = mayBeInStep && !isSlow ? left * Math.random() : 0;
    mayBeInStep = isSlow;
  }

  void end() {
    if (channel != null) {
      channel.close();
    }
    dial.end();
  }
}
