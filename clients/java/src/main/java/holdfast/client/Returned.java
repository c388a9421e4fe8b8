package holdfast.client;

import java.util.ArrayDeque;
import java.util.Collection;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;
import java.util.concurrent.TimeoutException;
import java.util.stream.BaseStream;

/**
 * What the work of a {@link Once} has returned may still be running, have failed, or never have
 * begun. Only finished work is a success.
 *
 * <p>The search opens arrays and the JDK's own collections, at any depth and in linear time. Other
 * collections may load their content, so they are data. An interrupt would not end a process or a
 * task, so it ends no wait.
 */
final class Returned {
  private final Queue<Object> unread = new ArrayDeque<>();
  private final Set<Object> seen = Collections.newSetFromMap(new IdentityHashMap<>());

  /** The CompletableFutures that had not ended when they were found. */
  private final Set<Object> awaited = Collections.newSetFromMap(new IdentityHashMap<>());

  private Throwable failure;
  private boolean hasData;
  private boolean hasLazy;
  private boolean mayStillRun;

  private Returned() {}

  /**
   * Waits for all that the value stands for, and takes over the first failure. Returns null if a
   * future has ended without its task, which may still run.
   */
  static <T> Outcome<T> judge(Outcome<T> returned) {
    if (returned.failure() != null) {
      return returned;
    }
    var search = new Returned();
    search.add(returned.value(), true);
    while (!search.unread.isEmpty()) {
      search.read(search.unread.remove());
    }
    // Beside other results, a stream is one more result.
    if (search.hasLazy && !search.hasData) {
      search.fail(
          new IllegalStateException(
              "the work has returned a lazy stream: it must run that to its end, as with"
                  + " toList()"));
    }
    return search.mayStillRun ? null : new Outcome<>(returned.value(), search.failure);
  }

  private void add(Object part, boolean isResult) {
    if (!isWork(part) && !isCollection(part)) {
      hasData |= isResult;
    } else if (seen.add(part)) {
      enqueue(part);
    }
  }

  private void enqueue(Object part) {
    try {
      Object usable = part instanceof CompletionStage<?> stage ? stage.toCompletableFuture() : part;
      if (usable instanceof CompletableFuture<?> future && !future.isDone()) {
        awaited.add(future);
      }
      unread.add(usable);
    } catch (UnsupportedOperationException opaque) {
      mayStillRun = true;
    }
  }

  private void read(Object part) {
    if (part instanceof Future<?> future) {
      await(future);
    } else if (part instanceof Process process) {
      int code = Threads.uninterruptibly(process::waitFor);
      if (code != 0) {
        fail(new CompletionException("the returned process has exited with " + code, null));
      }
      hasData = true;
    } else if (part instanceof Thread thread) {
      join(thread);
    } else if (part instanceof BaseStream<?, ?> stream) {
      boolean isLazy = isLazy(stream);
      hasLazy |= isLazy;
      hasData |= !isLazy;
    } else {
      open(part);
    }
  }

  private void await(Future<?> future) {
    Outcome<?> end = Threads.uninterruptibly(() -> Outcome.ofFuture(future));
    // This is how orTimeout ends a future, and not its task.
    boolean hasTimedOut =
        awaited.contains(future)
            && end.failure() instanceof CompletionException wrapped
            && wrapped.getCause() instanceof TimeoutException;
    mayStillRun |= future.isCancelled() || hasTimedOut;
    fail(end.failure());
    add(end.value(), true);
  }

  private void join(Thread thread) {
    hasData = true;
    if (thread.getState() == Thread.State.NEW) {
      fail(new IllegalStateException("the work has returned a thread that it has not started"));
    } else if (!thread.equals(Thread.currentThread())) {
      Threads.uninterruptibly(
          () -> {
            thread.join();
            return null;
          });
    }
  }

  @SuppressWarnings("PMD.AvoidCatchingGenericException")
  private void open(Object collection) {
    try {
      if (collection instanceof Map<?, ?> map) {
        // A key is a label for its value.
        for (Object key : map.keySet().toArray()) {
          add(key, false);
        }
      }
      Object[] items = itemsOf(collection);
      hasData |= items.length == 0;
      for (Object item : items) {
        add(item, true);
      }
    } catch (RuntimeException unreadable) {
      // A view of the JDK can wrap an entity's lazy collection. That is no failure of the work.
      hasData = true;
    }
  }

  private void fail(Throwable cause) {
    if (failure == null) {
      failure = cause;
    }
  }

  private static Object[] itemsOf(Object collection) {
    if (collection instanceof Collection<?> items) {
      return items.toArray();
    } else if (collection instanceof Map<?, ?> map) {
      return map.values().toArray();
    } else if (collection instanceof Map.Entry<?, ?> entry) {
      return new Object[] {entry.getKey(), entry.getValue()};
    } else if (collection instanceof Optional<?> optional) {
      return optional.stream().toArray();
    }
    return (Object[]) collection;
  }

  private static boolean isWork(Object part) {
    return part instanceof Future
        || part instanceof CompletionStage
        || part instanceof Process
        || part instanceof Thread
        || part instanceof BaseStream && isStandard(part);
  }

  private static boolean isCollection(Object part) {
    boolean hasItems =
        part instanceof Collection
            || part instanceof Map
            || part instanceof Map.Entry
            || part instanceof Optional;
    return hasItems && isStandard(part) || part instanceof Object[];
  }

  private static boolean isStandard(Object part) {
    return Object.class.getModule().equals(part.getClass().getModule());
  }

  /** Whether it has an operation that has not run. A source, such as Files.lines, has none. */
  private static boolean isLazy(BaseStream<?, ?> stream) {
    try {
      // Only a stream that was used refuses a handler.
      stream.onClose(() -> {});
    } catch (IllegalStateException used) {
      return false;
    }
    return !stream.getClass().getName().endsWith("$Head");
  }
}
