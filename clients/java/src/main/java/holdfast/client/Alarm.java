package holdfast.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

/**
 * The sleep of a thread that scans all holds. A new hold wakes the thread only if it is due before
 * the next scan, so the cost of a lock does not grow with the number of holds.
 *
 * <p>Change the state first, and then call {@link #ringBy}. Either the present scan sees the
 * change, or the following sleep ends by that time.
 */
final class Alarm {
  private double dueAt = Clock.NEVER;

  /** Ends the present or next sleep by this time. */
  synchronized void ringBy(double time) {
    if (time < dueAt) {
      dueAt = time;
      notifyAll();
    }
  }

  /** It may return before that time, so call it in a loop. */
  synchronized void sleepBriefly(Clock clock, double until) throws InterruptedException {
    double now = clock.now();
    dueAt = Math.min(dueAt, Math.min(until, now + Clock.SLICE));
    for (; now < dueAt; now = clock.now()) {
      NANOSECONDS.timedWait(this, (long) ((dueAt - now) * 1e9));
    }
    dueAt = Clock.NEVER;
  }
}
