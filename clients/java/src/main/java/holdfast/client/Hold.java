package holdfast.client;

import holdfast.client.HoldfastException.InvalidArgument;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.Identity.Home;
import holdfast.client.Ticket.Role;
import holdfast.client.Ticket.Want;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;

/**
 * One granted request, and the signals to its work. A stop is a loss, a request to a leader, the
 * move of a shard, or the close of the client. It interrupts the work's thread, and never what that
 * thread does after the work. A loss is final, and happens only until the work has ended.
 */
final class Hold {
  /** A release delays its caller no longer, even in an outage. */
  private static final double MAX_RELEASE = 3;

  /** One queue entry. */
  record Place(Want want, byte[] key, int slot, long floor) {}

  /** The cause is the members' word for a loss by this client's own clock, or null. */
  private record Loss(String reason, String cause) {}

  final Core core;
  final Ticket ticket;
  final long token;
  final double grantedAt;
  final Lease lease;
  final Home home;
  private final CompletableFuture<Supplier<HoldfastException>> stopped = new CompletableFuture<>();
  private final AtomicBoolean isDeathReported = new AtomicBoolean();
  private final AtomicBoolean isReleased = new AtomicBoolean();
  private volatile List<Place> places;
  private volatile Loss loss;
  private volatile boolean isWorking = true;

  /** Whether it is released, or has been ended by the cluster. */
  private volatile boolean isGone;

  private volatile boolean isUnused;
  private volatile double stoppedAt = Clock.NEVER;

  /** Infinite until the work begins. */
  private volatile double progressAt = Clock.NEVER;

  /** An interrupt can block while it closes a channel, so the session's thread never takes this. */
  private final Object interrupting = new Object();

  private volatile Thread thread;
  private volatile Thread caller;
  private boolean isSignalled;
  private boolean ownsInterrupt;

  Hold(Core core, Ticket ticket, Json grant, Lease lease, double now) {
    this.core = core;
    this.ticket = ticket;
    this.lease = lease;
    grantedAt = now;
    home = lease.home();
    token = grant.integer("token");
    setPlaces(grant);
  }

  /** In the order of the request. */
  List<Place> places() {
    return places;
  }

  void setPlaces(Json grant) {
    var found = new ArrayList<Place>();
    for (Want want : ticket.wants) {
      Json place =
          grant.list("places").stream()
              .filter(it -> it.name("name").equals(want.name()))
              .findFirst()
              .orElse(new Json(null));
      var granted =
          new Want(want.name(), place.integer("weight"), place.integer("limit"), want.value());
      int slot = (int) place.integer("slot");
      found.add(new Place(granted, place.bytes("key"), slot, place.integer("floor")));
    }
    places = List.copyOf(found);
  }

  boolean has(Want want) {
    return places.stream()
        .map(Place::want)
        .anyMatch(
            it ->
                it.name().equals(want.name())
                    && it.weight() == want.weight()
                    && it.limit() == want.limit());
  }

  void relaxed(Want want) {
    places =
        places.stream()
            .map(
                it ->
                    it.want.name().equals(want.name())
                        ? new Place(want, it.key, it.slot, it.floor)
                        : it)
            .toList();
  }

  /** The work begins, on this thread or for null on none in particular. */
  void adopt(Thread worker) {
    synchronized (interrupting) {
      thread = worker;
      caller = worker;
      isSignalled = false;
    }
    progressAt = core.clock.now();
    core.threads.trace("granted", () -> "got " + ticket.names() + " with token " + token);
  }

  void progress() {
    double now = core.clock.now();
    inspect(now);
    progressAt = now;
  }

  /** Notices what has happened until now. It does not block. */
  void inspect(double now) {
    if (isReplaced()) {
      revoke("the cluster was replaced");
    } else if (now >= watchdogAt() && watchdogAt() <= lease.stopAt()) {
      lose("the watchdog has seen no progress for " + core.settings.watchdog + " s", "WATCHDOG");
    } else if (now >= lease.stopAt() && loss == null && isWorking) {
      String why = core.session.trouble().map(it -> " (" + it + ")").orElse("");
      lose("it was not renewed in time" + why, "UNCONFIRMED");
    }
    Thread worker = thread;
    if (worker != null && !worker.isAlive() && !isDeathReported.getAndSet(true)) {
      String text = "the thread %s has ended without closing %s, which stays held";
      core.threads.warn("abandoned", text.formatted(worker.getName(), ticket.names()));
    }
  }

  /** Whether its work hangs, and has had as long to stop as if the renewals had ended. */
  boolean isOverdue(double now) {
    return now >= watchdogAt() + lease.ttl;
  }

  /** The cluster has ended the hold. */
  void revoke(String reason) {
    isGone = true;
    lose(reason, null);
  }

  boolean isLost() {
    inspect(core.clock.now());
    return loss != null;
  }

  boolean isGone() {
    return isGone;
  }

  String ownCause() {
    return loss == null ? null : loss.cause;
  }

  /** Infinite unless it was stopped. */
  double stoppedAt() {
    return stoppedAt;
  }

  HoldfastException lost() {
    String reason = loss == null ? "it has ended" : loss.reason;
    return new LockLost("the lock " + ticket.labelled() + " is lost: " + reason);
  }

  /** Why the work must stop, or null. Work that finds a stop here has had its interrupt. */
  HoldfastException reasonToStop() {
    boolean isLost = isLost();
    if (!isLost && !stopped.isDone()) {
      return null;
    }
    if (Thread.currentThread().equals(thread)) {
      signal();
    }
    return isLost ? lost() : stopped.join().get();
  }

  void stop(Supplier<HoldfastException> reason) {
    if ((isWorking || loss != null) && stopped.complete(reason)) {
      stoppedAt = core.clock.now();
      try {
        core.threads.execute(this::signal);
      } catch (OutOfMemoryError noThread) {
        signal();
      }
    }
  }

  void asked(Held.Ask ask) {
    if (ticket.asked.complete(ask) && ticket.role == Role.LEADER) {
      String text = "%s has asked the leader of %s to step down: %s";
      stop(() -> new LockLost(text.formatted(ask.by(), ticket.names(), ask.reason())));
    }
  }

  void onStop(Runnable callback) {
    stopped.thenRunAsync(callback, core.threads);
  }

  /** The thread that has acquired it, also after its work, or null if that has passed it on. */
  Thread caller() {
    return caller;
  }

  /** Its work continues on some other thread. */
  void passOn() {
    caller = null;
    detach();
    core.holds.changed.fire();
  }

  /** Whether it was stopped before its work could begin. */
  boolean isUnused() {
    return isUnused;
  }

  boolean isWorking() {
    return isWorking;
  }

  /** Throws unless a fenced call may be sent. Stopped work can save its state during the grace. */
  void requireHeld() {
    requireHome();
    if (isGone || core.clock.now() >= lease.validUntil()) {
      throw isLost() ? lost() : new LockLost("the lock " + ticket.names() + " is released or lost");
    }
  }

  /** Another cluster may have given the same token to another holder. */
  void requireHome() {
    if (isReplaced()) {
      throw new LockLost("the cluster of " + ticket.names() + " was replaced");
    }
  }

  /**
   * Runs the work on this thread, unless it is stopped already. A stop takes the place of its
   * outcome.
   */
  <T> Outcome<T> perform(Callable<T> work) {
    adopt(Thread.currentThread());
    isUnused = reasonToStop() != null;
    Outcome<T> returned = isUnused ? new Outcome<>(null, null) : Enclosing.run(this, work);
    Outcome<T> outcome = ticket.role == Role.ONCE ? Returned.judge(returned) : returned.settled();
    if (outcome == null) {
      // A future that is cancelled or times out ends before its task, so this work never ends.
      passOn();
      throw new InvalidArgument(
          "work must wait for its tasks, and not return a future that is unfinished, cancelled"
              + " or timed out; as its task may still run, "
              + ticket.names()
              + " stays held until this process ends");
    }
    HoldfastException stop = endWork();
    return stop == null ? outcome : outcome.stoppedBy(stop);
  }

  /** Ends the signals, and returns why the work was stopped, or null. The lock stays held. */
  HoldfastException endWork() {
    inspect(core.clock.now());
    synchronized (this) {
      isWorking = false;
    }
    HoldfastException stop = reasonToStop();
    detach();
    return stop;
  }

  /** Begins the release. Returns false if the work has not ended, or if it was called before. */
  boolean release() {
    if (isWorking || isReleased.getAndSet(true)) {
      return false;
    }
    isGone = true;
    core.session.release(ticket);
    core.holds.remove(this);
    core.threads.trace("released", () -> "released " + ticket.names() + " with token " + token);
    core.hook.released(this);
    return true;
  }

  /** Gives up a hold whose work will not begin. */
  void discard() {
    endWork();
    release();
  }

  /** Releases it, and waits briefly, so that the next try succeeds and the process may exit. */
  boolean releaseAndWait() {
    if (!release()) {
      return false;
    }
    double until = core.clock.now() + releasePatience();
    core.clock.awaitUninterruptibly(Threads.latch(ticket.left), until);
    return true;
  }

  /** Stopped work does not wait, unless it has tried, because its caller needs the news. */
  double releasePatience() {
    return ticket.isTry() || !stopped.isDone() ? Math.min(MAX_RELEASE, core.settings.timeout) : 0;
  }

  private double watchdogAt() {
    boolean isWatched = isWorking && core.cluster.context.defect() != Defect.IGNORE_WATCHDOG;
    return isWatched ? progressAt + core.settings.watchdog : Clock.NEVER;
  }

  private void lose(String reason, String cause) {
    synchronized (this) {
      if (loss != null || !isWorking) {
        return;
      }
      // Only a clock that has ended running work is news to the cluster.
      boolean isFirstStop = progressAt < Clock.NEVER && !stopped.isDone();
      loss = new Loss(reason, isFirstStop ? cause : null);
    }
    stop(this::lost);
    core.threads.warn("lost", lost().getMessage());
  }

  /** Interrupts no thread from now on, and takes back an interrupt of the present one. */
  private void detach() {
    Thread current = Thread.currentThread();
    synchronized (interrupting) {
      boolean takesBack = ownsInterrupt && current.equals(thread);
      thread = null;
      if (!takesBack) {
        return;
      }
      Thread.interrupted();
    }
    // An enclosing hold may have been stopped too, and a thread has only one flag.
    core.holds.all().stream()
        .filter(it -> current.equals(it.thread) && it.stopped.isDone())
        .forEach(Hold::interruptWork);
  }

  private boolean isReplaced() {
    return !home.equals(core.cluster.identity.home());
  }

  private void signal() {
    synchronized (interrupting) {
      if (!isSignalled) {
        interruptWork();
      }
    }
  }

  private void interruptWork() {
    synchronized (interrupting) {
      isSignalled = true;
      // An interrupt that the application has made must stay.
      if (thread != null && !thread.isInterrupted()) {
        ownsInterrupt = true;
        thread.interrupt();
      }
    }
  }
}
