package holdfast.client;

import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;

/** How work has ended: with a value, or else with a failure. */
record Outcome<T>(T value, Throwable failure) {
  @SuppressWarnings("PMD.AvoidCatchingGenericException") // The caller throws it again.
  static <T> Outcome<T> of(Callable<T> work) {
    try {
      return new Outcome<>(work.call(), null);
    } catch (Throwable failure) {
      return new Outcome<>(null, failure);
    }
  }

  /**
   * Counts a finished future in the value by its result. Returns null for one that is unfinished or
   * cancelled, because its task may still run.
   */
  Outcome<T> settled() {
    Object result;
    try {
      result = value instanceof CompletionStage<?> stage ? stage.toCompletableFuture() : value;
    } catch (UnsupportedOperationException opaque) {
      return null;
    }
    if (!(result instanceof Future<?> future)) {
      return this;
    } else if (!future.isDone() || future.isCancelled()) {
      return null;
    }
    // Its result can be a further future.
    Outcome<?> inner = Threads.uninterruptibly(() -> ofFuture(future)).settled();
    return inner == null ? null : new Outcome<>(value, inner.failure);
  }

  /** Waits for it. */
  static Outcome<?> ofFuture(Future<?> future) throws InterruptedException {
    try {
      return new Outcome<>(future.get(), null);
    } catch (ExecutionException failed) {
      Throwable cause = failed.getCause();
      // The work has declared no checked exception of its task.
      boolean isUnchecked = cause instanceof RuntimeException || cause instanceof Error;
      return new Outcome<>(null, isUnchecked ? cause : new CompletionException(cause));
    } catch (RuntimeException failure) {
      return new Outcome<>(null, failure);
    }
  }

  /** The library's error for an outage, if that is the failure or one of its causes. */
  Optional<Throwable> outage() {
    Set<Throwable> seen = Collections.newSetFromMap(new IdentityHashMap<>());
    for (Throwable it = failure; it instanceof Exception && seen.add(it); it = it.getCause()) {
      if (it instanceof HoldfastException.Unavailable) {
        return Optional.of(it);
      }
    }
    return Optional.empty();
  }

  /** Replaces the outcome by a stop, which keeps the work's failure as its cause. */
  Outcome<T> stoppedBy(Exception stop) {
    if (failure instanceof Error || stop.getClass().isInstance(failure)) {
      return this;
    }
    return new Outcome<>(null, stop.initCause(failure));
  }

  void passTo(CompletableFuture<T> result) {
    if (failure == null) {
      result.complete(value);
    } else {
      result.completeExceptionally(failure);
    }
  }

  /** Returns the value, or throws the failure unchanged. The work has declared it as {@code E}. */
  @SuppressWarnings("unchecked")
  <E extends Throwable> T get() throws E {
    if (failure != null) {
      throw (E) failure;
    }
    return value;
  }
}
