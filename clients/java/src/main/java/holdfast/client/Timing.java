package holdfast.client;

/** The delays that follow from the TTL. They are those of all Holdfast clients. */
record Timing(double grantedTtl) {
  static final double MIN_DELAY = 0.1;
  static final double MAX_DELAY = 10;

  /** No request or connection gets more time than this. */
  static final double MAX_ANSWER = 60;

  /** How long a healthy member takes at most, if no hold depends on it. */
  static final double PROMPT = 2;

  /** A longer TTL is meant to outlast outages, and not to notice them later. */
  private static final double MAX_TTL = 60;

  double renewalInterval() {
    return ttl() / 4;
  }

  /** A renewal is late after this time, if the previous one was quick. */
  double answerLimit() {
    return ttl() / 6;
  }

  /** A member that was slow the last time gets at least this long. */
  double slowAnswerLimit(double previousTook, boolean hasHolds) {
    return Math.min(2 * previousTook, hasHolds ? ttl() / 3 : MAX_ANSWER);
  }

  /** So shortly before the holds end, further attempts would only add load. */
  double lastMoment() {
    return ttl() / 40;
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
