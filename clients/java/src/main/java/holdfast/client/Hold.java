package holdfast.client;

import holdfast.client.HoldfastException.InvalidArgument;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.Identity.Home;
import holdfast.client.Lane.Exchange;
import holdfast.client.Request.Route;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * One granted lock, and the signals to its work. A stop is a loss, a request to a leader, or the
 * close of the client. It interrupts the work's thread, and never what that thread does after the
 * work.
 */
final class Hold {
  final Core core;
  final String name;
  final String handle;
  final Json grant;
  final Home home;
  final Lease lease;
  final boolean isShared;
  final boolean isLeader;
  final boolean isOnce;
  private final CompletableFuture<Supplier<HoldfastException>> stopped = new CompletableFuture<>();
  private final CompletableFuture<Held.Ask> asked = new CompletableFuture<>();
  private final AtomicBoolean isLossReported = new AtomicBoolean();
  private final AtomicBoolean isDeathReported = new AtomicBoolean();
  private final AtomicBoolean isReleased = new AtomicBoolean();
  private volatile boolean isWorking = true;
  private volatile boolean isUnused;

  /**
   * An interrupt can block while it closes a channel, so the client's own loops never take this.
   */
  private final Object interrupting = new Object();

  private volatile Thread thread = Thread.currentThread();
  private volatile Thread caller = thread;
  private boolean isSignalled;
  private boolean ownsInterrupt;

  Hold(Core core, Map<String, ?> terms, Exchange granted) {
    this.core = core;
    name = (String) terms.get("name");
    isShared = terms.containsKey("shared") || terms.containsKey("limit");
    isLeader = terms.containsKey("value");
    isOnce = terms.containsKey("once");
    grant = granted.answer().json();
    handle = grant.text("handle");
    home = granted.home;
    lease = new Lease(grant, granted.sentAt, core.settings, isLeader, core.clock.now());
  }

  /** Has it renewed from now on, unless the client is closed. */
  void begin() {
    core.holds.add(this);
    Reap.note(handle, core.threads);
    noteAsk(grant);
  }

  void renewed(Json answer, double sentAt, double now) {
    lease.renewed(answer, sentAt, now);
    inspect(now);
    noteAsk(answer);
  }

  /** Reports what has happened until now. It does not block. */
  void inspect(double now) {
    if (isReplaced()) {
      lease.revoke("the cluster was replaced");
    }
    if (lease.loss(now) != null && !isLossReported.getAndSet(true)) {
      stop(this::lost);
      boolean isOutage = Lease.NOT_RENEWED.equals(lease.loss(now));
      String cause = isOutage ? "; the last failure was " + core.renewer.lane.trouble() : "";
      core.threads.warn("lost", lost().getMessage() + cause);
    }
    Thread worker = thread;
    if (worker != null && !worker.isAlive() && !isDeathReported.getAndSet(true)) {
      String text = "the thread %s has ended without closing %s, which stays held";
      core.threads.warn("abandoned", text.formatted(worker.getName(), name));
    }
  }

  /** Why the work must stop, or null. Work that finds a stop here has had its interrupt. */
  HoldfastException reasonToStop() {
    double now = core.clock.now();
    inspect(now);
    boolean isLost = lease.loss(now) != null;
    if (!isLost && !stopped.isDone()) {
      return null;
    }
    if (Thread.currentThread().equals(thread)) {
      signal();
    }
    return isLost ? lost() : stopped.join().get();
  }

  void stop(Supplier<HoldfastException> reason) {
    if ((isWorking || isLossReported.get()) && stopped.complete(reason)) {
      try {
        core.threads.execute(this::signal);
      } catch (OutOfMemoryError noThread) {
        signal();
      }
    }
  }

  void onStop(Runnable callback) {
    stopped.thenRunAsync(callback, core.threads);
  }

  void onAsked(Consumer<? super Held.Ask> callback) {
    asked.thenAccept(ask -> core.threads.execute(() -> callback.accept(ask)));
  }

  long token() {
    return grant.integer("token");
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

  /**
   * Runs the work on this thread, unless it is stopped already. A stop takes the place of its
   * outcome.
   */
  <T> Outcome<T> perform(Callable<T> work) {
    isUnused = reasonToStop() != null;
    Outcome<T> returned = isUnused ? new Outcome<>(null, null) : Outcome.of(work);
    Outcome<T> outcome = isOnce ? Returned.judge(returned) : returned.settled();
    if (outcome == null) {
      // A future that is cancelled or times out ends before its task, so this work never ends.
      passOn();
      throw new InvalidArgument(
          "work must wait for its tasks, and not return a future that is unfinished, cancelled"
              + " or timed out; as its task may still run, "
              + name
              + " stays held until this process ends");
    }
    HoldfastException stop = endWork();
    return stop == null ? outcome : outcome.stoppedBy(stop);
  }

  /** Ends the signals, and returns why the work was stopped, or null. The lock stays held. */
  HoldfastException endWork() {
    lease.endWork(core.clock.now());
    isWorking = false;
    HoldfastException stop = reasonToStop();
    detach();
    return stop;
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

  /**
   * Returns false if the work has not ended, or if it was called before. It waits for the answer up
   * to the timeout, so that the caller's next try finds the lock free.
   */
  boolean release() {
    if (isWorking || isReleased.getAndSet(true)) {
      return false;
    }
    boolean isGone = lease.isOver();
    lease.release();
    core.holds.remove(this);
    // Before the release, after which a closing process may exit.
    Reap.forget(handle);
    if (isGone) {
      core.holds.leave();
    } else {
      var request = new Request(Route.RELEASE, releaseFields());
      core.clock.awaitUninterruptibly(
          core.leave(name, request, this::requireHome), core.deadline());
    }
    return true;
  }

  /** Another cluster may have given the same token to another holder. */
  void requireHome() {
    if (isReplaced()) {
      throw new LockLost("the cluster of " + name + " was replaced");
    }
  }

  /** The handle, and how this hold has ended. */
  private Map<String, ?> releaseFields() {
    if (isUnused) {
      return isOnce ? Map.of("handle", handle, "unused", true) : Map.of("handle", handle);
    }
    String cause = lease.ownCause();
    return cause == null ? Map.of("handle", handle) : Map.of("handle", handle, "lost", cause);
  }

  private boolean isReplaced() {
    return !home.equals(core.cluster.identity.home());
  }

  private HoldfastException lost() {
    return new LockLost("the lock " + name + " is lost: " + lease.loss(Clock.LONG_AGO));
  }

  private void noteAsk(Json answer) {
    var ask = new Held.Ask(answer.get("asked").text("by"), answer.get("asked").text("reason"));
    if (answer.has("asked") && asked.complete(ask) && isLeader) {
      String text = "%s has asked the leader of %s to step down: %s";
      stop(() -> new LockLost(text.formatted(ask.by(), name, ask.reason())));
    }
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
