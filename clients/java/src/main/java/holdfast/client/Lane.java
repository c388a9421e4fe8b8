package holdfast.client;

import holdfast.client.Answer.Failure;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Keeps a member for the calls outside the session, for as long as that serves. One {@link Check}
 * at a time decides for all of them, and runs only while a call waits for it, so an idle client
 * makes no connections.
 */
final class Lane {
  /** Further requests get a further link, because nginx allows only 128 streams on one. */
  private static final int MAX_STREAMS = 100;

  /** Callers that wait confirm their interest more often. */
  private static final double INTEREST = 3 * Clock.SLICE;

  private final Cluster cluster;
  private final Clock clock;
  private final Signal changed = new Signal();

  /** A monitor would pin a virtual thread that starts a check. */
  private final ReentrantLock lock = new ReentrantLock();

  /** All lead to the same address. */
  private final List<Link> links = new ArrayList<>();

  /** The member that was given up without a successor, or null. */
  private Address givenUp;

  private boolean isChecking;
  private boolean isDoubted;
  private volatile boolean hasFailed;
  private volatile boolean isClosed;
  private volatile double wantedUntil;

  /** Why the endpoints are of no use, or null. */
  private volatile Answer refusal;

  Lane(Cluster cluster) {
    this.cluster = cluster;
    clock = cluster.context.clock();
  }

  /**
   * Returns a link, which the caller must release, or null at that time. Meanwhile, the check can
   * end the wait by throwing.
   */
  Link take(double until, Runnable check) throws InterruptedException {
    Answer earlier = refusal;
    while (true) {
      CountDownLatch change = changed.next();
      Link link = tryTake();
      if (link != null || clock.now() >= until) {
        return link;
      }
      clock.awaitBriefly(change, until);
      check.run();
      Answer latest = refusal;
      if (isNew(latest, earlier)) {
        throw latest.toException();
      }
    }
  }

  /** A call has waited long at this link. Repeat this while it waits for the result. */
  void suspect(Link link) {
    lock.lock();
    try {
      if (links.contains(link)) {
        check();
      }
    } finally {
      lock.unlock();
    }
  }

  void served() {
    hasFailed = false;
  }

  /** The member gets one more chance if it passes a check, unless it lacks the route. */
  void failed(Link link, Answer answer) {
    lock.lock();
    try {
      if (!links.contains(link) || isDoubted || answer.isOverload() || answer.isTokenRefused()) {
        return;
      }
      boolean isHopeless = hasFailed || answer.isUnrouted();
      hasFailed = !isHopeless;
      isDoubted = !isHopeless;
      if (isHopeless) {
        givenUp = link.address();
        abandonLinks();
      }
    } finally {
      lock.unlock();
    }
  }

  /** Each connection ends with its last request. */
  void close() {
    lock.lock();
    try {
      isClosed = true;
      abandonLinks();
      changed.fire();
    } finally {
      lock.unlock();
    }
  }

  @SuppressWarnings("PMD.CompareObjectsWithEquals") // A further census may fail in the same way.
  private static boolean isNew(Answer latest, Answer earlier) {
    return latest != earlier;
  }

  private Link tryTake() {
    lock.lock();
    try {
      if (isClosed) {
        throw Holds.closed();
      }
      isDoubted |= !links.isEmpty() && cluster.stalls.concerns(links.get(0));
      if (links.isEmpty() || isDoubted) {
        check();
        return null;
      }
      for (Link link : links) {
        if (link.users() <= MAX_STREAMS) {
          return link.retain();
        }
      }
      Link further = cluster.open(links.get(0).address());
      links.add(further);
      return further.retain();
    } finally {
      lock.unlock();
    }
  }

  private void check() {
    wantedUntil = clock.now() + INTEREST;
    if (!isChecking) {
      Link own = links.isEmpty() ? null : links.get(0).retain();
      Address from = givenUp;
      isChecking = true;
      cluster.context.threads().submit(() -> runCheck(own, from), () -> checkEnded(own));
    }
  }

  private Void runCheck(Link own, Address from) throws InterruptedException {
    try {
      cluster.discover();
    } catch (Failure unknown) {
      if (!unknown.answer.isOutage()) {
        refusal = unknown.answer;
      }
      return null;
    }
    Address first =
        from == null
            ? Check.firstFrom(cluster, cluster.attachedAt, 0)
            : Check.firstFrom(cluster, from, 1);
    var check = own == null ? new Check(cluster, first) : new Check(cluster, own, Request.PROBE);
    Link winner =
        check.run(
            () -> !isClosed && clock.now() < wantedUntil && (own == null || !own.isAbandoned()));
    if (winner != null) {
      adopt(winner);
    }
    return null;
  }

  private void adopt(Link winner) {
    lock.lock();
    try {
      isDoubted = false;
      if (isClosed || links.contains(winner) || winner.isAbandoned()) {
        winner.release();
        return;
      }
      abandonLinks();
      links.add(winner);
      hasFailed = false;
      givenUp = null;
    } finally {
      lock.unlock();
    }
  }

  private void checkEnded(Link own) {
    lock.lock();
    try {
      isChecking = false;
      if (own != null) {
        own.release();
      }
      changed.fire();
    } finally {
      lock.unlock();
    }
  }

  private void abandonLinks() {
    links.forEach(Link::abandon);
    links.clear();
  }
}
