package holdfast.client;

import holdfast.client.HoldfastException.Busy;
import holdfast.client.LockEvent.End;
import holdfast.client.LockEvent.Phase;
import holdfast.client.Ticket.Role;
import holdfast.client.Ticket.Want;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;

/**
 * Calls the application's hook on the present thread, which is never the session's, and contains
 * its failures. Each request reports one end of its wait, and after a grant one end of its hold.
 */
final class Hook {
  private static final double WARNING_INTERVAL = 60;

  private final Consumer<? super LockEvent> callback;
  private final Clock clock;
  private final Threads threads;
  private final AtomicReference<Double> warnedAt = new AtomicReference<>(Clock.LONG_AGO);

  Hook(Context context) {
    callback = context.settings().onLock;
    clock = context.clock();
    threads = context.threads();
  }

  /** Reports a new request. Returns null without a hook, and for a place in a group. */
  Observed requested(List<Want> wants, Role role, String label) {
    if (callback == null || role == Role.MEMBER) {
      return null;
    }
    List<String> names = wants.stream().map(Want::name).toList();
    var start = new LockEvent.Start(names, role.kind(), Instant.now());
    var event = new LockEvent(Phase.REQUESTED, start, label, null);
    String chosen =
        contain(
            () -> {
              callback.accept(event);
              return Labels.checked(event.label());
            });
    return new Observed(start, chosen == null ? label : chosen);
  }

  void granted(Ticket ticket) {
    endWait(ticket, LockEvent.Outcome.GRANTED, null);
  }

  void cancelled(Ticket ticket) {
    endWait(ticket, LockEvent.Outcome.CANCELLED, null);
  }

  /** Reports the failure of a wait, and returns it. */
  HoldfastException failed(Ticket ticket) {
    HoldfastException failure = ticket.failure.get();
    boolean isBusy = failure instanceof Busy;
    endWait(ticket, isBusy ? LockEvent.Outcome.BUSY : LockEvent.Outcome.FAILED, failure);
    return failure;
  }

  /** A grant that has crossed a cancellation was never the caller's, and is not reported. */
  void released(Hold hold) {
    Observed observed = hold.ticket.observed;
    End wait = observed == null ? null : observed.wait;
    if (wait == null || wait.outcome() != LockEvent.Outcome.GRANTED) {
      return;
    }
    HoldfastException loss = hold.isLost() ? hold.lost() : null;
    var outcome = loss == null ? LockEvent.Outcome.RELEASED : LockEvent.Outcome.LOST;
    Duration held = between(hold.grantedAt, clock.now());
    report(
        Phase.HELD,
        observed,
        new End(outcome, wait.waited(), held, hold.token, loss, wait.obstacle()));
  }

  private void endWait(Ticket ticket, LockEvent.Outcome outcome, HoldfastException error) {
    Observed observed = ticket.observed;
    if (observed == null || observed.wait != null) {
      return;
    }
    Hold hold = outcome == LockEvent.Outcome.GRANTED ? ticket.answered.join() : null;
    Duration waited = between(ticket.beganAt, hold == null ? clock.now() : hold.grantedAt);
    long token = hold == null ? 0 : hold.token;
    observed.wait = new End(outcome, waited, Duration.ZERO, token, error, ticket.obstacle);
    report(Phase.WAITED, observed, observed.wait);
  }

  private void report(Phase phase, Observed observed, End end) {
    var event = new LockEvent(phase, observed.start, observed.label, end);
    contain(
        () -> {
          callback.accept(event);
          return null;
        });
  }

  /** Returns null after a failure. */
  private String contain(Callable<String> call) {
    Outcome<String> outcome = Outcome.of(call);
    Throwable failure = outcome.failure();
    if (failure == null) {
      return outcome.value();
    } else if (failure instanceof InterruptedException) {
      // Kotlin can throw it from a Consumer, and it was meant for the caller.
      Thread.currentThread().interrupt();
    }
    double now = clock.now();
    Double last = warnedAt.get();
    if (now >= last + WARNING_INTERVAL && warnedAt.compareAndSet(last, now)) {
      threads.log(
          Level.WARNING,
          "hook",
          () -> "the hook onLock has failed, which changes nothing for the request: " + failure);
    }
    return null;
  }

  private static Duration between(double from, double until) {
    return Duration.ofNanos(Clock.nanos(Math.max(until - from, 0)));
  }

  /** A request that the hook has seen. One thread at a time reports its phases. */
  static final class Observed {
    final String label;
    private final LockEvent.Start start;

    /** Null while it waits. */
    private volatile End wait;

    private Observed(LockEvent.Start start, String label) {
      this.start = start;
      this.label = label;
    }
  }
}
