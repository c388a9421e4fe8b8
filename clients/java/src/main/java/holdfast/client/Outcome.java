package holdfast.client;

import java.util.concurrent.Callable;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;

/** How work has ended: with a value, or else with a failure. */
record Outcome<T>(T value, Throwable failure) {
  /**
   * Runs the work. If that returns a future, it ends only with that future, also after an
   * interrupt.
   */
  @SuppressWarnings("PMD.AvoidCatchingGenericException") // The caller throws it again.
  static <T> Outcome<T> of(Callable<T> work) {
    try {
      T value = work.call();
      return new Outcome<>(value, awaitIfFuture(value));
    } catch (Throwable failure) {
      return new Outcome<>(null, failure);
    }
  }

  /** Replaces the outcome by a stop, which keeps the work's failure as its cause. */
  Outcome<T> stoppedBy(Exception stop) {
    if (failure instanceof Error || stop.getClass().isInstance(failure)) {
      return this;
    }
    return new Outcome<>(null, stop.initCause(failure));
  }

  /** Returns the value, or throws the failure unchanged. The work has declared it as {@code E}. */
  @SuppressWarnings("unchecked")
  <E extends Throwable> T get() throws E {
    if (failure != null) {
      throw (E) failure;
    }
    return value;
  }

  private static Throwable awaitIfFuture(Object value) {
    if (value instanceof CompletionStage<?> stage) {
      // Not every stage supports toCompletableFuture.
      var ended = new CompletableFuture<Throwable>();
      stage.whenComplete((ignored, failure) -> ended.complete(failure));
      Throwable failure = ended.join();
      return failure == null || failure instanceof CompletionException
          ? failure
          : new CompletionException(failure);
    }
    return value instanceof Future<?> future
        ? Threads.uninterruptibly(() -> failureOf(future))
        : null;
  }

  private static Throwable failureOf(Future<?> future) throws InterruptedException {
    try {
      future.get();
      return null;
    } catch (ExecutionException failed) {
      return new CompletionException(failed.getCause());
    } catch (CancellationException cancelled) {
      return cancelled;
    }
  }
}
