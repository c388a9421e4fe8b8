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
  private double allPausedUntil = Clock.LONG_AGO;

  Passwords(String first, boolean canChange) {
    this.canChange = canChange;
    newest = first;
  }

  synchronized void read(String password) {
    if (!password.equals(newest)) {
      newest = password;
      pause = 0;
      newestPausedUntil = Clock.LONG_AGO;
      allPausedUntil = Clock.LONG_AGO;
    }
  }

  /** Whether all passwords were refused the last time. */
  synchronized boolean isLockedOut() {
    return refusedSince < Clock.NEVER;
  }

  /** Checking a password is expensive, so refused ones are tried ever more rarely. */
  synchronized boolean isPaused(double now) {
    return now < allPausedUntil;
  }

  /** Whether the file has a password that was not yet accepted, and whose next try is due. */
  synchronized boolean isSwitchDue(double now) {
    return working != null && !newest().contains(working) && now >= newestPausedUntil;
  }

  /** The forms of the latest password. An editor may have left spaces behind that of a file. */
  synchronized List<String> newest() {
    String trimmed = canChange ? newest.replaceFirst("[ \t]+$", "") : newest;
    return Stream.of(newest, trimmed).distinct().toList();
  }

  /** The passwords for one login, in the order in which to try them. */
  synchronized List<String> candidates(double now) {
    String last = working == null ? newest : working;
    boolean prefersLast = now < newestPausedUntil || newest().contains(last);
    return Stream.of(List.of(prefersLast ? last : newest), newest(), List.of(last))
        .flatMap(List::stream)
        .distinct()
        .toList();
  }

  /** Notes what a login has found. Returns whether that is a new refusal of the file's password. */
  synchronized boolean accepted(String password, List<String> refused, double now) {
    working = password;
    refusedSince = Clock.NEVER;
    return newestRefused(refused, now);
  }

  /** Returns whether these include a new refusal of the file's password. */
  synchronized boolean newestRefused(List<String> refused, double now) {
    if (!refused.containsAll(newest()) || now < newestPausedUntil) {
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
    boolean isOutage = canChange && working != null && now < refusedSince + ttl;
    if (isOutage) {
      double wait = Math.min(Math.max(now - refusedSince, FIRST_PAUSE), MAX_PAUSE);
      allPausedUntil = Math.min(now + wait, refusedSince + ttl);
    }
    return isOutage;
  }
}
