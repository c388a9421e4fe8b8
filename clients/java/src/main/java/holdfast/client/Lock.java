package holdfast.client;

import java.time.Duration;
import java.util.Map;
import java.util.Optional;

/**
 * Describes a lock, a read lock or permits of a semaphore. It is immutable, and can be shared. It
 * is not reentrant: each acquisition queues by itself, also on a thread that holds the lock.
 *
 * <p>A wait outlasts outages. If it is interrupted or fails, it leaves the queue.
 */
public final class Lock {
  private final Core core;
  private final Map<String, ?> terms;
  private final double wait;

  Lock(Core core, Map<String, ?> terms, double wait) {
    this.core = core;
    this.terms = terms;
    this.wait = wait;
  }

  /**
   * Returns this lock with a limited wait, after which it throws {@link HoldfastException.Busy}, or
   * {@link HoldfastException.Unavailable} in an outage. Zero only tries. By default it waits
   * indefinitely.
   */
  public Lock waitAtMost(Duration wait) {
    Settings.require(!wait.isNegative(), "the wait must be 0 seconds or more");
    return new Lock(core, terms, Clock.seconds(wait));
  }

  /**
   * Waits for the lock. Use the result in a try-with-resources statement. If a loss makes the block
   * throw, such as an {@link InterruptedException}, Java only adds the {@link
   * HoldfastException.LockLost} to that as suppressed. So prefer {@link #run}.
   */
  public Held acquire() throws InterruptedException {
    return new Held(await(wait).holdOrThrow());
  }

  /**
   * Takes the lock if it is free. The result is empty only if the cluster has said that it is not.
   */
  public Optional<Held> tryAcquire() throws InterruptedException {
    Wait.End end = await(0);
    return end.answer().is("busy") ? Optional.empty() : Optional.of(new Held(end.holdOrThrow()));
  }

  /**
   * Runs the work under the lock, and releases that when the work has returned.
   *
   * @throws HoldfastException.LockLost if the lock was lost before that, whatever the work has done
   */
  public <T, E extends Exception> T call(Work<Held, T, E> work) throws E, InterruptedException {
    Hold hold = await(wait).holdOrThrow();
    try {
      return hold.perform(() -> work.call(new Held(hold))).<E>get();
    } finally {
      hold.release();
    }
  }

  /** Like {@link #call}, for work without a result. */
  public <E extends Exception> void run(Task<Held, E> task) throws E, InterruptedException {
    this.<Void, E>call(
        held -> {
          task.run(held);
          return null;
        });
  }

  private Wait.End await(double seconds) throws InterruptedException {
    return new Wait(core, terms, core.clock.now() + seconds).run();
  }
}
