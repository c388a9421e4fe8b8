package holdfast.client;

import holdfast.client.HoldfastException.Closed;
import java.util.Collection;
import java.util.Comparator;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;

/**
 * A client's holds, and the count of its places. A place counts from the start of its wait until
 * its release or cancellation is answered or given up. A closed client ends with its last place.
 *
 * <p>A drain comes before the close. It admits only the waits of jobs, which are the holds whose
 * work runs and is no leader's. A wait belongs to a job if it has the same thread.
 */
final class Holds {
  /** A drain waits for this. */
  final Signal changed = new Signal();

  final Alarm renewals = new Alarm();
  final Alarm deadlines = new Alarm();
  final CountDownLatch ended = new CountDownLatch(1);
  private final Set<Hold> holds = ConcurrentHashMap.newKeySet();
  private final Runnable end;
  private int places;
  private boolean isDraining;
  private boolean isClosing;

  Holds(Runnable end) {
    this.end = end;
  }

  Collection<Hold> all() {
    return holds;
  }

  /** The holds of a thread, the oldest first. */
  List<Hold> of(Thread thread) {
    return holds.stream()
        .filter(it -> thread.equals(it.caller()))
        .sorted(Comparator.comparingLong(Hold::token))
        .toList();
  }

  /** Whether the leader's thread has taken a further lock, and has not released it. */
  boolean hasJobInside(Hold leader) {
    Thread thread = leader.caller();
    return thread != null
        && of(thread).stream().anyMatch(it -> !it.isLeader && it.token() > leader.token());
  }

  double firstStopAt() {
    return holds.stream().mapToDouble(it -> it.lease.stopAt()).min().orElse(Clock.NEVER);
  }

  synchronized boolean isClosing() {
    return isClosing;
  }

  /** Whether the thread may wait for a lock. A drain ends a campaign even inside a job. */
  synchronized boolean admits(Thread thread, boolean isCandidate) {
    if (isClosing || !isDraining) {
      return !isClosing;
    }
    return !isCandidate && of(thread).stream().anyMatch(it -> !it.isLeader && it.isWorking());
  }

  void requireAdmitted(boolean isCandidate) {
    if (!admits(Thread.currentThread(), isCandidate)) {
      throw closed();
    }
  }

  /** A drain ends the retries even inside a job. */
  synchronized boolean allowsRetry() {
    return !isDraining && !isClosing;
  }

  void requireRetryAllowed() {
    if (!allowsRetry()) {
      throw closed();
    }
  }

  static Closed closed() {
    return new Closed("the client is closed");
  }

  synchronized void enter(boolean isCandidate) {
    requireAdmitted(isCandidate);
    places++;
  }

  synchronized void leave() {
    places--;
    announce();
  }

  synchronized void add(Hold hold) {
    requireAdmitted(hold.isLeader);
    holds.add(hold);
    renewals.ringBy(hold.lease.renewAt(Clock.LONG_AGO));
    deadlines.ringBy(hold.lease.stopAt());
  }

  void remove(Hold hold) {
    holds.remove(hold);
    changed.fire();
  }

  /** Refuses new waits and grants, except those of jobs. */
  synchronized void drain() {
    isDraining = true;
  }

  /** Refuses all new waits and grants. */
  synchronized void close() {
    isClosing = true;
    announce();
  }

  /** Makes the client's own threads scan the holds now. */
  void wake() {
    renewals.ringBy(Clock.LONG_AGO);
    deadlines.ringBy(Clock.LONG_AGO);
  }

  private void announce() {
    if (isClosing && places == 0) {
      ended.countDown();
      wake();
      end.run();
    }
    changed.fire();
  }
}
