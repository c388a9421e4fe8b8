package holdfast.client;

/** The delays that follow from the TTL. They are those of all Holdfast clients. */
record Timing(double grantedTtl) {
  static final double MIN_DELAY = 0.1;
  static final double MAX_DELAY = 10;

  /** No request or connection gets more time than this, beyond its wait. */
  static final double MAX_ANSWER = 60;

  /** How long a healthy member takes at most, if no hold depends on it. */
  static final double PROMPT = 2;

  /** A longer TTL is meant to outlast outages, and not to notice them later. */
  private static final double MAX_TTL = 60;

  double renewalInterval() {
    return ttl() / 4;
  }

  /** A renewal is late after this time. A member that was slow the last time gets more. */
  double renewalPatience(double previousTook) {
    return Math.max(ttl() / 6, Math.min(2 * previousTook, ttl() / 3));
  }

  /** Any other request is late this long after its wait. */
  double patience(double previousTook) {
    return Math.max(Math.min(ttl() / 6, PROMPT), Math.min(2 * previousTook, ttl()));
  }

  /** A member that answers within this time is not overloaded. */
  double promptAnswer() {
    return Math.min(ttl() / 20, 1);
  }

  /** While all its attempts are silent, a holder adds one at each address this often at most. */
  double redialInterval() {
    return ttl() / 12;
  }

  /** A wait consists of polls of this length, so that a member that hangs is noticed. */
  double poll() {
    return Math.min(ttl() / 3, MAX_DELAY);
  }

  /**
   * The time between overlapping attempts.
   *
   * @param timeLeft until the first work must stop, or infinite without valid holds
   * @param lasted how long the search has lasted
   */
  static double hedgingDelay(double timeLeft, double lasted) {
    return Double.isFinite(timeLeft)
        ? Math.max(timeLeft / 3, MIN_DELAY)
        : Math.min(Math.max(lasted, PROMPT), MAX_DELAY);
  }

  /** The pause after a round of failures. The jitter is from 0 to 1. */
  double backoff(double timeLeft, double lasted, double jitter) {
    double limit = Math.min(ttl() / 3, hedgingDelay(timeLeft, lasted));
    return Math.min(Math.max(lasted, MIN_DELAY), limit) * (1 - jitter / 4);
  }

  private double ttl() {
    return Math.min(grantedTtl, MAX_TTL);
  }
}
