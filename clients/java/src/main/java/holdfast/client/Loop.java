package holdfast.client;

import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Executor;
import java.util.concurrent.locks.LockSupport;

/**
 * The session's thread. Other threads only post to it, so it never waits for a lock that a thread
 * of the application has, or that a virtual thread without a carrier is about to get.
 */
final class Loop implements Executor {
  /** Renewals and deadlines get their turn after so many events. */
  private static final int MAX_EVENTS = 256;

  interface Body {
    /** Precedes each event. */
    void setTime(double now);

    /** Follows some events, and returns when it is due again. */
    double advance();

    boolean hasEnded();
  }

  private final Clock clock;
  private final Body body;
  private final Queue<Runnable> events = new ConcurrentLinkedQueue<>();
  private volatile Thread thread;
  private volatile boolean hasEnded;

  Loop(Clock clock, Body body) {
    this.clock = clock;
    this.body = body;
  }

  void start(Threads threads) {
    thread = threads.repeat("holdfast-session", () -> hasEnded, this::turn);
    LockSupport.unpark(thread);
  }

  /** After the end, the caller runs the event, which then only reports that end. */
  @Override
  public void execute(Runnable event) {
    events.add(event);
    if (hasEnded) {
      runRest();
    } else {
      LockSupport.unpark(thread);
    }
  }

  private void turn() {
    for (int count = 0; count < MAX_EVENTS && !events.isEmpty(); count++) {
      body.setTime(clock.now());
      events.remove().run();
    }
    body.setTime(clock.now());
    double dueAt = body.advance();
    if (body.hasEnded()) {
      hasEnded = true;
      runRest();
    } else if (events.isEmpty()) {
      // An interrupt means nothing here, and would keep the thread from sleeping.
      Thread.interrupted();
      LockSupport.parkNanos(Clock.nanos(Math.min(dueAt - clock.now(), Clock.SLICE)));
    }
  }

  private synchronized void runRest() {
    for (Runnable event = events.poll(); event != null; event = events.poll()) {
      event.run();
    }
  }
}
