package holdfast.client;

import holdfast.client.Answer.Verdict;
import holdfast.client.HoldfastException.OutcomeUnknown;
import holdfast.client.Identity.Home;
import holdfast.client.Lane.Exchange;

/** Repeats a request at one member after another, until it is served or its time is over. */
final class Calls {
  /**
   * The lane backs off only while all its requests fail, so a call also does by itself, up to this.
   */
  private static final double MAX_OWN_PAUSE = 1;

  interface Call {
    /** The request for the next attempt. */
    Request request();

    /** Throws if nothing more must be sent. */
    void check();

    /** An attempt has begun. If the call aborts it, the check follows at once. */
    default void sent(Exchange exchange) {
      // Only a wait counts its attempts.
    }
  }

  private record Fixed(Request request, Runnable precondition) implements Call {
    @Override
    public void check() {
      precondition.run();
    }
  }

  private final Cluster cluster;
  private final Clock clock;
  private final Lane lane;

  /** How long the latest answer was awaited, beyond its wait. */
  private volatile double took;

  Calls(Cluster cluster, Lane lane) {
    this.cluster = cluster;
    this.lane = lane;
    clock = cluster.context.clock();
  }

  Answer make(Request request, double deadline, Runnable check) throws InterruptedException {
    return make(new Fixed(request, check), deadline).answer();
  }

  /** Returns the exchange that was served, whose answer may be an error. */
  Exchange make(Call call, double deadline) throws InterruptedException {
    var trouble = new Trouble();

    int spareAttempts = cluster.context.settings().endpoints.size();
    double beganAt = clock.now();

    // A caller must not run out of time in a backoff that other calls have caused.
    double patience = Math.min(deadline - beganAt, cluster.context.settings().timeout);
    lane.endPauseBy(beganAt + patience / 2);
    while (true) {
      Exchange exchange = send(call, deadline, trouble);
      if (!await(call, exchange, deadline)) {
        continue;
      }
      if (exchange.verdict() == Verdict.SERVED) {
        return exchange;
      } else if (exchange.verdict() == Verdict.UNKNOWN && exchange.request.route().isWrite()) {
        throw outcomeUnknown(exchange, exchange.answer().message());
      } else {
        trouble.add(exchange.endpoint(), exchange.answer(), exchange.verdict());
        spareAttempts = Math.max(spareAttempts - 1, 0);
        double now = clock.now();
        double pause = spareAttempts > 0 ? 0 : Math.min(now - beganAt, MAX_OWN_PAUSE);
        clock.sleep(Math.min(now + pause, deadline), call::check);
      }
    }
  }

  private Exchange send(Call call, double deadline, Trouble trouble) throws InterruptedException {
    while (true) {
      // In this order, a request about a hold never names a cluster that has replaced the hold's.
      Home home = cluster.identity.home();
      call.check();
      if (Thread.interrupted()) {
        throw new InterruptedException();
      } else if (clock.now() >= deadline) {
        throw trouble.toException(lane.trouble());
      }
      Exchange exchange = lane.trySend(call.request(), home, deadline, it -> {});
      if (exchange != null) {
        call.sent(exchange);
        return exchange;
      }
    }
  }

  /**
   * Returns whether the answer has come in time. A write gets all the time, as it cannot be
   * repeated.
   */
  private boolean await(Call call, Exchange exchange, double deadline) throws InterruptedException {
    boolean isWrite = exchange.request.route().isWrite();
    double dueAt = exchange.sentAt + exchange.request.waitSeconds();
    double lateAt = Math.min(dueAt + cluster.timing.patience(took), deadline);
    try {
      boolean isInTime = clock.await(exchange.ended, lateAt, isWrite ? () -> {} : call::check);
      double now = clock.now();
      if (now > dueAt) {
        took = now - dueAt;
      }
      if (isInTime) {
        return exchange.answer() != null;
      }
      exchange.markLate();
      if (isWrite && !clock.await(exchange.ended, deadline, () -> {})) {
        throw outcomeUnknown(exchange, "no response in time");
      }
      return isWrite;
    } finally {
      exchange.abort();
    }
  }

  private static OutcomeUnknown outcomeUnknown(Exchange exchange, String why) {
    return new OutcomeUnknown(
        "the write may or may not take effect: " + exchange.endpoint() + ": " + why);
  }
}
