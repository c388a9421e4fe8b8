package holdfast.client;

import holdfast.client.HoldfastException.StillHeld;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.Ticket.Role;
import holdfast.client.Ticket.Want;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.function.Predicate;

/**
 * The inside of one client, from its start to its close.
 *
 * <pre>
 * Lock, Once, Shards, Group - Ticket, Hold - Requests - Session - Dial, Channel -+
 * Keys, Publisher - Writer - Call -+                                             +- Cluster - Link
 * View, Watch, Group - Follow -----+- Lane --------------------------------------+
 * </pre>
 *
 * <p>The session has a thread and a connection of its own, so no large call delays a renewal.
 */
final class Core {
  /** A log handler that blocks delays a failed close by no more than this. */
  private static final double MAX_LOG_FLUSH = 1;

  final Settings settings;
  final Clock clock;
  final Threads threads;
  final Cluster cluster;
  final Calls calls;
  final Writer writer;
  final Publisher publisher;
  final Session session;
  final Hook hook;
  final Holds holds = new Holds();
  final Set<Follow> follows = ConcurrentHashMap.newKeySet();

  /** The calls whose result is neither recorded nor reported. */
  final Set<Recorder> offers = ConcurrentHashMap.newKeySet();

  private volatile boolean hasWaitedInVain;

  private Core(Context context) {
    settings = context.settings();
    clock = context.clock();
    threads = context.threads();
    cluster = new Cluster(context);
    calls = new Calls(cluster);
    writer = new Writer(calls);
    publisher = new Publisher(this);
    session = new Session(this);
    hook = new Hook(context);
  }

  /** It opens its session in the background. */
  static Core start(Context context) {
    var core = new Core(context);
    Isolation.opened(core);
    core.session.ended.thenRun(core::end);
    core.session.start();
    Credentials credentials = context.credentials();
    if (credentials.canChange()) {
      core.threads.repeat(
          "holdfast-files", core::isOver, () -> credentials.follow(core.clock, core.threads));
    }
    return core;
  }

  /** Returns when it has a session, or only an alarm keeps it from one. */
  @SuppressWarnings("PMD.PreserveStackTrace") // A Failure has none.
  static Core connect(Context context) throws InterruptedException {
    Core core = start(context);
    boolean isConnected = false;
    try {
      core.cluster.discover();
      double limit = Math.max(core.settings.timeout, Cluster.MIN_CONNECT_TIMEOUT);
      core.awaitSession(core.clock.now() + limit, Answer::isAlarm);
      isConnected = true;
      return core;
    } catch (Answer.Failure failure) {
      throw failure.toException();
    } finally {
      if (!isConnected) {
        core.holds.close();
        core.session.close();
      }
    }
  }

  /** Returns the lease of an attached session, or null after a refusal that is tolerated. */
  Lease awaitSession(double until, Predicate<Answer> isTolerated) throws InterruptedException {
    while (true) {
      CountDownLatch change = session.changed.next();
      Lease lease = session.lease();
      Answer refusal = session.refusal();
      if (holds.isClosing()) {
        throw Holds.closed();
      } else if (lease != null && session.trouble().isEmpty()) {
        return lease;
      } else if (refusal != null && isTolerated.test(refusal)) {
        return null;
      } else if (refusal != null) {
        session.wake();
        throw refusal.toException();
      } else if (clock.now() >= until) {
        String why = session.trouble().orElse("no response");
        throw new Unavailable("no member has opened a session in time: " + why);
      }
      clock.awaitBriefly(change, until);
    }
  }

  /** Makes a request without waiting. The caller must report the end of its wait to the hook. */
  Ticket enter(List<Want> wants, Role role, double limit, String label) {
    wants.forEach(Want::requireValid);
    holds.requireAdmitted(role);
    Hook.Observed observed = hook.requested(wants, role, label);
    var ticket = new Ticket(wants, role, limit, label, observed, clock.now());
    session.begin(ticket);
    return ticket;
  }

  /** Waits for a hold, whose work has not begun. After any exception, the request is leaving. */
  Hold acquire(List<Want> wants, Role role, double limit, String label)
      throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
    Ticket ticket = enter(wants, role, limit, label);
    try {
      Threads.latch(ticket.answered).await();
    } catch (InterruptedException cancelled) {
      cancel(ticket);
      hook.cancelled(ticket);
      throw cancelled;
    }
    Hold hold = ticket.answered.join();
    if (hold == null) {
      throw hook.failed(ticket);
    }
    hook.granted(ticket);
    return hold;
  }

  /** Gives up a request whose work has not begun, even if it is granted just now. */
  void cancel(Ticket ticket) {
    session.release(ticket);
    ticket.answered.thenAccept(
        hold -> {
          if (hold != null) {
            threads.execute(hold::discard);
          }
        });
  }

  /** The deadline of a call that begins now. */
  double deadline() {
    return clock.now() + settings.timeout;
  }

  /** Work that a close has stopped can still read and write. */
  void requireRunning() {
    if (isOver()) {
      throw Holds.closed();
    }
  }

  /** Whether a close has ended while places remained. */
  boolean hasWaitedInVain() {
    return hasWaitedInVain;
  }

  /** Ends the writer in the background. The latch opens before the last step. */
  CountDownLatch revokeWriter(Runnable last) {
    var revoked = new CountDownLatch(1);
    threads.submit(
        () -> {
          writer.close();
          return null;
        },
        () -> {
          revoked.countDown();
          last.run();
        });
    return revoked;
  }

  /**
   * Begins a close that lets jobs finish. Returns when no awaited hold is left, at that time, or
   * when another thread has closed the client.
   */
  void drain(double until, Predicate<Hold> isAwaited) {
    holds.drain();
    // First, or a member would grant the locks that become free to this client's own waiters.
    session.drain();
    while (true) {
      CountDownLatch change = holds.changed.next();
      if (holds.isClosing() || holds.all().stream().noneMatch(isAwaited) || clock.now() >= until) {
        return;
      }
      // A thread has one interrupt, so stopping a leader would also stop the job that it has begun.
      holds.all().stream()
          .filter(it -> !it.ticket.role.isJob() && !holds.hasJobInside(it))
          .forEach(it -> it.stop(Holds::closed));
      clock.awaitUninterruptibly(change, until);
    }
  }

  void close() {
    if (isOver()) {
      return;
    }
    holds.close();
    session.close();
    follows.forEach(it -> it.end(Holds::closed));
    double grace = settings.grace.orElse(cluster.timing.grantedTtl() / 5);
    boolean hasWork = !holds.all().isEmpty();
    double until = deadline() + (hasWork ? grace : Session.FAREWELL + Clock.SLICE);
    if (clock.awaitUninterruptibly(Threads.latch(session.ended), until) && session.ended.join()) {
      return;
    }
    // The process may end before these calls give up, and before their events are logged.
    offers.forEach(it -> it.reportUnrecorded("the close has waited in vain"));
    hasWaitedInVain = true;
    String why = session.trouble().orElse("no response in time");
    String unconfirmed = "no member has confirmed the end of the session: " + why;
    if (!hasWork) {
      // A program that has finished its work must not fail at the end of its try block.
      threads.warn("unreleased", unconfirmed);
    }
    clock.awaitUninterruptibly(threads.logged(), clock.now() + MAX_LOG_FLUSH);
    List<String> names =
        holds.all().stream().filter(Hold::isWorking).map(it -> it.ticket.names()).toList();
    if (!names.isEmpty()) {
      throw new StillHeld(
          "the work under " + names + " has not returned, and keeps its lock until it does");
    }
    if (hasWork) {
      throw new Unavailable(unconfirmed);
    }
  }

  private boolean isOver() {
    return session.ended.isDone();
  }

  private void end() {
    Isolation.closed(this);
    calls.lane.close();
    cluster.close();
    threads.close();
  }
}
