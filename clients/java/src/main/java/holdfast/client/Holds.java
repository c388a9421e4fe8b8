package holdfast.client;

import static java.util.stream.Collectors.toSet;

import holdfast.client.HoldfastException.Closed;
import holdfast.client.Ticket.Role;
import java.util.Collection;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/**
 * A client's holds until their release, and how far its close has come.
 *
 * <p>A drain comes before the close. It admits only the waits of jobs, which are the holds of locks
 * and of once whose work runs. A wait belongs to a job if it has the same thread.
 */
final class Holds {
  /** A drain waits for this. */
  final Signal changed = new Signal();

  private final Set<Hold> holds = ConcurrentHashMap.newKeySet();
  private volatile boolean isDraining;
  private volatile boolean isClosing;

  static Closed closed() {
    return new Closed("the client is closed");
  }

  Collection<Hold> all() {
    return holds;
  }

  /** The holds of a thread, the oldest first. */
  List<Hold> of(Thread thread) {
    return holds.stream()
        .filter(it -> thread.equals(it.caller()))
        .sorted(Comparator.comparingLong(it -> it.token))
        .toList();
  }

  /**
   * Whether the thread of a leader or a shard has taken a further lock, and has not released it.
   */
  boolean hasJobInside(Hold outer) {
    Thread thread = outer.caller();
    return thread != null
        && of(thread).stream().anyMatch(it -> it.ticket.role.isJob() && it.token > outer.token);
  }

  Set<Thread> threadsOfJobs() {
    return holds.stream()
        .filter(it -> it.ticket.role.isJob() && it.isWorking())
        .map(Hold::caller)
        .filter(Objects::nonNull)
        .collect(toSet());
  }

  /** Whether the thread may wait for a lock. A drain ends a campaign even inside a job. */
  boolean admits(Thread thread, Role role) {
    return !isClosing && (!isDraining || role.isJob() && threadsOfJobs().contains(thread));
  }

  void requireAdmitted(Role role) {
    if (!admits(Thread.currentThread(), role)) {
      throw closed();
    }
  }

  /** A drain ends the retries even inside a job. */
  boolean allowsRetry() {
    return !isDraining && !isClosing;
  }

  void requireRetryAllowed() {
    if (!allowsRetry()) {
      throw closed();
    }
  }

  boolean isClosing() {
    return isClosing;
  }

  void add(Hold hold) {
    holds.add(hold);
    announce();
  }

  void remove(Hold hold) {
    holds.remove(hold);
    announce();
  }

  /** Refuses new waits, except those of jobs. */
  void drain() {
    isDraining = true;
  }

  /** Refuses all new waits. */
  void close() {
    isClosing = true;
    changed.fire();
  }

  private void announce() {
    if (isDraining) {
      changed.fire();
    }
  }
}
