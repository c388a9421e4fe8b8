package holdfast.client;

import java.time.Duration;
import java.util.Optional;

/**
 * Describes work that must succeed one time among all callers. It is immutable, and can be shared.
 * The record is that of the other libraries and of {@code holdfast lock --once}.
 */
public final class Once {
  /**
   * Describes work that has succeeded.
   *
   * @param ran whether this call did the work, and not an earlier one in any process
   * @param attempt the number of the attempt that has succeeded
   * @param value what the work has returned in this call
   */
  public record Done<T>(boolean ran, long attempt, Optional<T> value) {}

  private final Core core;
  private final OnceCall.Terms terms;

  Once(Core core, OnceCall.Terms terms) {
    this.core = core;
    this.terms = terms;
  }

  /** Limits the attempts of all callers together. The default is 3, and 1 means at most once. */
  public Once attempts(long attempts) {
    Settings.require(
        attempts >= 1 && attempts <= OnceCall.MAX_NUMBER, "attempts must be from 1 to 2^32 - 1");
    return with(attempts, terms.maxWait(), terms.retryPause(), terms.retention());
  }

  /** Lets every caller try, however many attempts have failed. */
  public Once unlimitedAttempts() {
    return with(OnceCall.UNLIMITED, terms.maxWait(), terms.retryPause(), terms.retention());
  }

  /** Limits the wait for the lock. The default is a little more than an hour for each attempt. */
  public Once waitAtMost(Duration wait) {
    Settings.limit(wait);
    return with(terms.attempts(), wait, terms.retryPause(), terms.retention());
  }

  /**
   * After a failure, keeps the lock this long and queues again. By default a call makes one
   * attempt.
   */
  public Once retryPause(Duration pause) {
    return with(
        terms.attempts(),
        terms.maxWait(),
        Settings.positive("the retry pause", pause, 0),
        terms.retention());
  }

  /**
   * Removes the record this long after the attempt, so that the id can run again. By default it
   * stays.
   */
  public Once retention(Duration retention) {
    return with(
        terms.attempts(),
        terms.maxWait(),
        terms.retryPause(),
        Settings.positive("the retention", retention, 0));
  }

  /** Sets the {@link Lock#label label} of its requests for the lock. */
  public Once label(String label) {
    return new Once(
        core,
        new OnceCall.Terms(
            terms.name(),
            terms.id(),
            terms.attempts(),
            terms.maxWait(),
            terms.retryPause(),
            terms.retention(),
            Labels.checked(label)));
  }

  /**
   * Waits for the lock, and runs the work unless the id has succeeded. It returns only if a success
   * is recorded. Work has failed if it throws, is stopped, or returns with its thread interrupted.
   * Its exception is passed on, and the next caller makes the next attempt.
   *
   * <p>The call waits for each Future, Process and Thread that the work returns, also inside an
   * array or a collection of the JDK. Their failure is that of the work, as is an exit code other
   * than 0. Work that returns only a Stream whose operations have not run fails with an
   * IllegalStateException.
   *
   * <p>It waits for space in a full store: for the whole wait if that or a retry pause is set, and
   * otherwise for a minute. The result is offered through outages and interrupts, for as long again
   * as the wait.
   *
   * @throws HoldfastException.Exhausted if no attempt is left
   * @throws HoldfastException.Unrecorded if the work has succeeded, but may run again
   */
  public <T, E extends Exception> Done<T> call(Work<Attempt, T, E> work)
      throws E, InterruptedException {
    return new OnceCall(core, terms).run(work);
  }

  /** Like {@link #call}, for work without a result. */
  public <E extends Exception> Done<Void> run(Task<Attempt, E> task)
      throws E, InterruptedException {
    return this.<Void, E>call(
        attempt -> {
          task.run(attempt);
          return null;
        });
  }

  private Once with(long attempts, Duration wait, double retryPause, double retention) {
    Settings.require(retention <= OnceCall.MAX_NUMBER, "the retention must be below 2^32 seconds");
    return new Once(
        core,
        new OnceCall.Terms(
            terms.name(), terms.id(), attempts, wait, retryPause, retention, terms.label()));
  }
}
