package holdfast.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.lang.System.Logger.Level;
import java.util.Map;
import java.util.concurrent.ArrayBlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;

/**
 * The client's own daemon threads. No task waits for another one or for a pool of the application.
 * Their number follows that of the running calls and streams, and not that of the waits.
 */
final class Threads implements Executor {
  private static final int IDLE_SECONDS = 60;
  private static final long PAUSE_AFTER_FAULT_NANOS = 200_000_000;

  /** While a log handler blocks, events beyond this number are dropped. */
  private static final int MAX_QUEUED_EVENTS = 1024;

  private final ThreadPoolExecutor pool =
      new ThreadPoolExecutor(
          0, Integer.MAX_VALUE, IDLE_SECONDS, SECONDS, new SynchronousQueue<>(), Threads::daemon);
  private final ThreadPoolExecutor events =
      new ThreadPoolExecutor(
          0,
          1,
          IDLE_SECONDS,
          SECONDS,
          new ArrayBlockingQueue<>(MAX_QUEUED_EVENTS),
          Threads::daemon,
          new ThreadPoolExecutor.DiscardPolicy());

  private final Map<String, System.Logger> loggers = new ConcurrentHashMap<>();

  interface Blocking<T> {
    T call() throws InterruptedException;
  }

  interface Step {
    void run() throws InterruptedException;
  }

  @Override
  public void execute(Runnable task) {
    pool.execute(task);
  }

  /** Runs the task, which a cancellation interrupts. */
  <T> Future<T> submit(Callable<T> task) {
    return submit(task, () -> {});
  }

  /** The last step follows the task in any case, or its cancellation at once. */
  <T> Future<T> submit(Callable<T> task, Runnable last) {
    var future =
        new FutureTask<>(task) {
          @Override
          protected void setException(Throwable failure) {
            if (failure instanceof RuntimeException || failure instanceof Error) {
              warn("fault", "a task of the client has failed: " + failure);
            }
            super.setException(failure);
          }

          @Override
          protected void done() {
            last.run();
          }
        };
    try {
      pool.execute(future);
    } catch (OutOfMemoryError noThread) {
      warn("no_thread", "cannot start a thread: " + noThread.getMessage());
      // The caller tries again at once.
      LockSupport.parkNanos(PAUSE_AFTER_FAULT_NANOS);
      future.cancel(false);
    }
    return future;
  }

  /**
   * Repeats the step on a thread of its own. Neither an interrupt nor a lack of memory ends that.
   */
  Thread repeat(String name, BooleanSupplier isOver, Step step) {
    Thread thread =
        daemon(
            () -> {
              while (!isOver.getAsBoolean()) {
                try {
                  step.run();
                } catch (InterruptedException ignored) {
                  // The thread is the client's own, so an interrupt only ends a pause early.
                } catch (RuntimeException | OutOfMemoryError fault) {
                  warn("fault", name + " continues after " + fault);
                  LockSupport.parkNanos(PAUSE_AFTER_FAULT_NANOS);
                }
              }
            });
    thread.setName(name);
    thread.start();
    return thread;
  }

  void warn(String event, String text) {
    log(Level.WARNING, event, () -> text);
  }

  /** Logs on another thread, so that a handler cannot delay a renewal. */
  void log(Level level, String event, Supplier<String> text) {
    enqueue(() -> logger(event).log(level, () -> Text.escaped(text.get())));
  }

  /** Logs a frequent event, if that is wanted. The session's thread must not ask that. */
  void trace(String event, Supplier<String> text) {
    if (logger(event).isLoggable(Level.DEBUG)) {
      log(Level.DEBUG, event, text);
    }
  }

  private System.Logger logger(String event) {
    // computeIfAbsent would start the application's logging inside a monitor.
    if (!loggers.containsKey(event)) {
      loggers.put(event, System.getLogger("holdfast.client." + event));
    }
    return loggers.get(event);
  }

  /** The latch opens when all earlier events are logged, unless their queue is full. */
  CountDownLatch logged() {
    var logged = new CountDownLatch(1);
    enqueue(logged::countDown);
    return logged;
  }

  private void enqueue(Runnable event) {
    try {
      events.execute(event);
    } catch (OutOfMemoryError noThread) {
      // The event stays in the queue until a later one can start the thread.
    }
  }

  /** Lets each thread end with its task. */
  void close() {
    pool.setKeepAliveTime(1, NANOSECONDS);
    events.setKeepAliveTime(1, NANOSECONDS);
  }

  /** It opens when the future ends. */
  static CountDownLatch latch(CompletableFuture<?> future) {
    var done = new CountDownLatch(1);
    future.whenComplete((value, failure) -> done.countDown());
    return done;
  }

  /** Repeats a call that is interrupted, and restores the interrupt afterwards. */
  static <T> T uninterruptibly(Blocking<T> blocking) {
    boolean isInterrupted = false;
    try {
      while (true) {
        try {
          return blocking.call();
        } catch (InterruptedException deferred) {
          isInterrupted = true;
        }
      }
    } finally {
      if (isInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  private static Thread daemon(Runnable task) {
    var thread = new Thread(null, task, "holdfast", 0, false);
    thread.setDaemon(true);
    thread.setPriority(Thread.NORM_PRIORITY);
    return thread;
  }
}
