package holdfast.client;

import java.util.List;
import java.util.stream.Stream;

/**
 * Decides which passwords to try, so that holds outlast a rotation in either order of its steps.
 */
final class Passwords {
  private static final double FIRST_PAUSE = 1;
  private static final double MAX_PAUSE = 30;

  private final boolean canChange;
  private String newest;
  private String working;
  private double pause;
  private double newestPausedUntil = Clock.LONG_AGO;
  private double refusedSince = Clock.NEVER;

  Passwords(String first, boolean canChange) {
    this.canChange = canChange;
    newest = first;
  }

  synchronized void read(String password) {
    if (!password.equals(newest)) {
      newest = password;
      pause = 0;
      newestPausedUntil = Clock.LONG_AGO;
    }
  }

  /** Whether all passwords were refused the last time. */
  synchronized boolean isLockedOut() {
    return refusedSince < Clock.NEVER;
  }

  /** The passwords for one request, in the order in which to try them. */
  synchronized List<String> candidates(double now) {
    String trimmed = canChange ? newest.replaceFirst("[ \t]+$", "") : newest;
    String last = working == null ? newest : working;
    boolean prefersLast = now < newestPausedUntil || last.equals(trimmed);
    return Stream.of(prefersLast ? last : newest, newest, trimmed, last).distinct().toList();
  }

  /**
   * Notes what a request has found. Returns whether that is a new refusal of the file's password.
   */
  synchronized boolean accepted(String password, List<String> refused, double now) {
    working = password;
    refusedSince = Clock.NEVER;
    boolean isOlder =
        refused.contains(newest) && !password.equals(newest.replaceFirst("[ \t]+$", ""));
    if (!isOlder || now < newestPausedUntil) {
      return false;
    }
    pause = Math.min(Math.max(2 * pause, FIRST_PAUSE), MAX_PAUSE);
    newestPausedUntil = now + pause;
    return true;
  }

  /**
   * Notes that all were refused. Returns whether that is an outage, because the file may soon
   * change.
   */
  synchronized boolean allRefused(double now, double ttl) {
    refusedSince = Math.min(refusedSince, now);
    return canChange && working != null && now < refusedSince + ttl;
  }
}
