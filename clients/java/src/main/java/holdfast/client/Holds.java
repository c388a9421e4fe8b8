package holdfast.client;

import holdfast.client.HoldfastException.Closed;
import java.util.Collection;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;

/**
 * A client's holds, and the count of its places. A place counts from the start of its wait until
 * its release or cancellation is answered or given up. A closed client ends with its last place.
 */
final class Holds {
  final Signal changed = new Signal();
  final CountDownLatch drained = new CountDownLatch(1);
  private final Set<Hold> holds = ConcurrentHashMap.newKeySet();
  private final Runnable end;
  private int places;
  private boolean isClosing;

  Holds(Runnable end) {
    this.end = end;
  }

  Collection<Hold> all() {
    return holds;
  }

  double firstStopAt() {
    return holds.stream().mapToDouble(it -> it.lease.stopAt()).min().orElse(Clock.NEVER);
  }

  synchronized boolean isClosing() {
    return isClosing;
  }

  synchronized void requireOpen() {
    if (isClosing) {
      throw new Closed("the client is closed");
    }
  }

  synchronized void enter() {
    requireOpen();
    places++;
  }

  synchronized void leave() {
    places--;
    announce();
  }

  synchronized void add(Hold hold) {
    requireOpen();
    holds.add(hold);
    announce();
  }

  void remove(Hold hold) {
    holds.remove(hold);
  }

  /** Refuses new waits and grants. */
  synchronized void close() {
    isClosing = true;
    announce();
  }

  private void announce() {
    if (isClosing && places == 0) {
      drained.countDown();
      end.run();
    }
    changed.fire();
  }
}
