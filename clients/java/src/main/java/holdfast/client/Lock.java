package holdfast.client;

import holdfast.client.HoldfastException.Busy;
import holdfast.client.Ticket.Role;
import holdfast.client.Ticket.Want;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;

/**
 * Describes a lock, a read lock, permits of a semaphore, or several of those. It is immutable, and
 * can be shared. It is not reentrant: each acquisition queues by itself. So an unlimited wait
 * inside {@link #run} or other work that holds the same lock throws {@link
 * HoldfastException.InvalidArgument}.
 *
 * <p>A wait outlasts outages. If it is interrupted or fails, it leaves the queue.
 */
public final class Lock {
  private static final int MAX_NAMES = 16;

  private final Core core;
  private final List<Want> wants;
  private final double wait;
  private final String label;

  Lock(Core core, Want want) {
    this(core, List.of(want), Clock.NEVER, "");
  }

  private Lock(Core core, List<Want> wants, double wait, String label) {
    this.core = core;
    this.wants = wants;
    this.wait = wait;
    this.label = label;
  }

  static Lock all(Core core, List<Lock> locks) {
    List<Want> wants = locks.stream().flatMap(it -> it.wants.stream()).toList();
    Settings.require(
        !wants.isEmpty() && wants.size() <= MAX_NAMES,
        "a request must have from 1 to " + MAX_NAMES + " names");
    Settings.require(
        wants.stream().map(Want::name).distinct().count() == wants.size(),
        "a request must not have a name twice");
    String label =
        locks.stream().map(it -> it.label).filter(it -> !it.isEmpty()).findFirst().orElse("");
    return new Lock(core, wants, Clock.NEVER, label);
  }

  /**
   * Returns this lock with a limited wait, after which it throws {@link Busy}, or {@link
   * HoldfastException.Unavailable} in an outage. Zero only tries. By default it waits indefinitely.
   */
  public Lock waitAtMost(Duration wait) {
    return new Lock(core, wants, Settings.limit(wait), label);
  }

  /**
   * Returns this lock with a label for its requests, such as a trace id or an order. It appears
   * beside the owner: in a waiter's {@link Busy} and warning, in {@link Holdfast#queue}, and in the
   * history. Every user who may read the lock sees it. Null or "" is none.
   *
   * @throws HoldfastException.InvalidArgument if it has more than 256 bytes of UTF-8
   */
  public Lock label(String label) {
    return new Lock(core, wants, wait, Labels.checked(label));
  }

  /** Returns this lock with a value, which {@link Holdfast#queue} and observers show. */
  public Lock value(String value) {
    return value(Utf8.encode(value));
  }

  /** Like {@link #value(String)}. */
  public Lock value(byte[] value) {
    byte[] copy = value.clone();
    return new Lock(
        core,
        wants.stream().map(it -> new Want(it.name(), it.weight(), it.limit(), copy)).toList(),
        wait,
        label);
  }

  /**
   * Waits for the lock. Use the result in a try-with-resources statement. If a loss makes the block
   * throw, such as an {@link InterruptedException}, Java only adds the {@link
   * HoldfastException.LockLost} to that as suppressed. So prefer {@link #run}.
   */
  public Held acquire() throws InterruptedException {
    return begin(await(wait), Thread.currentThread());
  }

  /**
   * Takes the lock if it is free. The result is empty only if the cluster has said that it is not.
   */
  public Optional<Held> tryAcquire() throws InterruptedException {
    try {
      return Optional.of(begin(await(0), Thread.currentThread()));
    } catch (Busy held) {
      return Optional.empty();
    }
  }

  /**
   * Runs the work under the lock, and releases that when the work has returned.
   *
   * @throws HoldfastException.LockLost if the lock was lost before that, whatever the work has done
   */
  public <T, E extends Exception> T call(Work<Held, T, E> work) throws E, InterruptedException {
    Hold hold = await(wait);
    try {
      return hold.perform(() -> work.call(new Held(hold))).<E>get();
    } finally {
      hold.releaseAndWait();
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

  /**
   * Waits for the lock without a thread. If you cancel or complete the future first, the request
   * leaves the queue. Otherwise you must close its result, which is {@link Held#detach detached}.
   * The future completes on a thread of the client, which its dependents may block.
   *
   * <p>{@link Options#onLock The hook} receives the request on this thread, the end of the wait on
   * that of the client, and the end of the hold on the one that closes it. None of them renews.
   */
  public CompletableFuture<Held> acquireAsync() {
    Ticket ticket;
    try {
      ticket = core.enter(wants, Role.LOCK, wait, label);
    } catch (HoldfastException refusal) {
      return CompletableFuture.failedFuture(refusal);
    }
    var result = new CompletableFuture<Held>();
    result.whenComplete(
        (held, failure) -> {
          if (held == null) {
            // A grant that crosses this is discarded on its delivery.
            core.session.release(ticket);
          }
        });
    ticket.answered.thenAcceptAsync(hold -> deliver(ticket, hold, result), core.threads);
    return result;
  }

  /**
   * Like {@link #call}, but no thread waits, and the lock is kept until the work's stage has
   * completed. A loss interrupts no thread, so the work must use {@link Held#onLost} or {@link
   * Held#check}. Cancelling the result ends the wait, but no work that has begun.
   *
   * <p>{@link Options#onLock The hook} runs as for {@link #acquireAsync}, and receives the end of
   * the hold on the thread that completes the stage.
   */
  public <T> CompletableFuture<T> callAsync(
      Work<Held, ? extends CompletionStage<? extends T>, ?> work) {
    var result = new CompletableFuture<T>();
    CompletableFuture<Held> acquired = acquireAsync();
    result.whenComplete((value, failure) -> acquired.cancel(false));
    acquired.whenComplete(
        (held, refusal) -> {
          if (refusal != null) {
            result.completeExceptionally(refusal);
          } else if (result.isDone()) {
            held.closeAsync();
          } else {
            startStage(held, work, result);
          }
        });
    return result;
  }

  private Hold await(double seconds) throws InterruptedException {
    if (Double.isInfinite(seconds)) {
      Enclosing.refuseDeadlock(core.cluster.identity.home(), wants);
    }
    return core.acquire(wants, Role.LOCK, seconds, label);
  }

  private static Held begin(Hold hold, Thread worker) {
    hold.adopt(worker);
    HoldfastException stop = hold.reasonToStop();
    if (stop != null) {
      hold.discard();
      throw stop;
    }
    return new Held(hold);
  }

  private void deliver(Ticket ticket, Hold hold, CompletableFuture<Held> result) {
    if (result.isDone()) {
      if (hold != null) {
        hold.discard();
      }
      core.hook.cancelled(ticket);
      return;
    } else if (hold == null) {
      result.completeExceptionally(core.hook.failed(ticket));
      return;
    }
    core.hook.granted(ticket);
    try {
      if (!result.complete(begin(hold, null))) {
        hold.discard();
      }
    } catch (HoldfastException stop) {
      result.completeExceptionally(stop);
    }
  }

  private static <T> void startStage(
      Held held,
      Work<Held, ? extends CompletionStage<? extends T>, ?> work,
      CompletableFuture<T> result) {
    Outcome<? extends CompletionStage<? extends T>> started = Outcome.of(() -> work.call(held));
    if (started.value() == null) {
      Throwable failure = started.failure();
      held.finish(
          new Outcome<>(null, failure == null ? new NullPointerException("no stage") : failure),
          result);
    } else {
      started
          .value()
          .whenComplete((value, failure) -> held.finish(new Outcome<>(value, failure), result));
    }
  }
}
