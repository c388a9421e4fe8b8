package holdfast.client;

/**
 * A deliberate violation of one rule, with which the conformance suite proves that it would notice
 * that. Only code in this package can choose one.
 */
enum Defect {
  NONE,
  UNTIL_FROM_ANSWER,
  LEAVE_BEFORE_RETURN,
  CANCEL_WITHOUT_LEAVE,
  IGNORE_SILENCE,
  KEEP_REFUSED_TOKEN,
  IGNORE_WATCHDOG
}
