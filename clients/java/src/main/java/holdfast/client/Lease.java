package holdfast.client;

/**
 * Decides until when one hold is valid, and when to renew it. It does no I/O and reads no clock.
 *
 * <p>A loss is final, and happens only while the work runs. Renewals continue after it, until the
 * release, unless the cluster has ended the hold or the watchdog has fired.
 */
final class Lease {
  static final String NOT_RENEWED = "it was not renewed in time";

  /** A transfer gives a leader 5 s to receive its request, which comes with a renewal. */
  private static final double MAX_LEADER_INTERVAL = 2;

  /** The part of the TTL that a member reports as valid. The rest covers the drift of clocks. */
  private static final double TRUSTED = 0.95;

  private final double ttl;
  private final double grace;
  private final double interval;
  private final double watchdog;
  private double validUntil;
  private double retryAt = Clock.LONG_AGO;
  private double earlyAt = Clock.NEVER;
  private double progressAt;
  private String loss;
  private String ownCause;
  private boolean isWorking = true;
  private boolean isRenewed = true;
  private boolean isOver;

  Lease(Json grant, double sentAt, Settings settings, boolean isLeader, double now) {
    ttl = grant.number("ttl_seconds");
    grace = settings.grace.orElse(ttl / 5);
    interval =
        Math.min(new Timing(ttl).renewalInterval(), isLeader ? MAX_LEADER_INTERVAL : Clock.NEVER);
    watchdog = settings.watchdog;
    validUntil = sentAt + grant.number("valid_seconds");
    progressAt = now;
  }

  /** Whether enough time remains to begin work and to renew. */
  synchronized boolean isFresh(double now) {
    return stopAt() - now >= ttl / 4;
  }

  /** Applies a renewal's answer for this hold. */
  synchronized void renewed(Json answer, double sentAt, double now) {
    expire(now);
    if (answer.has("valid_seconds")) {
      earlyAt = Clock.NEVER;
      validUntil = Math.max(validUntil, sentAt + answer.number("valid_seconds"));
    } else if ("lost".equals(answer.text("error"))) {
      revoke(answer.text("message"));
    } else {
      retryAt = now + interval / 2;
    }
  }

  /** Brings the next renewal forward, to this share of the interval. */
  synchronized void renewEarly(double now, double share) {
    earlyAt = now + share * interval;
  }

  /** The cluster has ended the hold. */
  synchronized void revoke(String reason) {
    lose(reason, null);
    release();
  }

  synchronized void progress(double now) {
    expire(now);
    progressAt = now;
  }

  synchronized void endWork(double now) {
    expire(now);
    isWorking = false;
  }

  synchronized void release() {
    isOver = true;
    isRenewed = false;
  }

  /** Why the hold was lost, or null. */
  synchronized String loss(double now) {
    expire(now);
    return loss;
  }

  /** The members' word for a loss by this client's own clock, or null. */
  synchronized String ownCause() {
    return ownCause;
  }

  /** Whether the hold is released, or has been ended by the cluster. */
  synchronized boolean isOver() {
    return isOver;
  }

  /** Stopped work can save its state during the grace. */
  synchronized boolean mayWrite(double now) {
    return !isOver && now < validUntil;
  }

  synchronized double renewAt(double now) {
    expire(now);
    double dueAt = Math.min(validUntil - TRUSTED * ttl + interval, earlyAt);
    return isRenewed ? Math.max(dueAt, retryAt) : Clock.NEVER;
  }

  /** When the work must stop without a further renewal, unless it has been told to. */
  synchronized double stopAt() {
    return loss == null && isWorking ? validUntil - grace : Clock.NEVER;
  }

  private void expire(double now) {
    if (now >= stopAt()) {
      lose(NOT_RENEWED, "unconfirmed");
    }
    if (isWorking && now >= progressAt + watchdog) {
      lose("the watchdog has seen no progress for " + watchdog + " s", "watchdog");
      isRenewed = false;
    }
  }

  private void lose(String reason, String cause) {
    if (loss == null && isWorking) {
      loss = reason;
      ownCause = cause;
    }
  }
}
