package holdfast.client;

import holdfast.client.HoldfastException.StillHeld;
import holdfast.client.HoldfastException.Unavailable;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.function.Predicate;

/**
 * The inside of one client, from its start to its close.
 *
 * <pre>
 * Lock, Once - Wait - Hold, Keys - Calls - Lane -+
 *                      |                         +- Cluster - Connection
 *                    Holds ----- Renewer - Lane -+
 * </pre>
 *
 * <p>One thread renews, and another one watches the deadlines. Neither runs code of the
 * application.
 */
final class Core {
  /**
   * A JVM needs about a second of CPU for its first handshakes, and may have a small share of one.
   */
  private static final double MIN_CONNECT_TIMEOUT = 20;

  /** A log handler that blocks delays a failed close by no more than this. */
  private static final double MAX_LOG_FLUSH = 1;

  final Settings settings;
  final Clock clock;
  final Threads threads;
  final Cluster cluster;
  final Calls calls;
  final Holds holds = new Holds(this::end);
  final Set<Wait> waits = ConcurrentHashMap.newKeySet();

  /** The calls whose result is neither recorded nor reported. */
  final Set<OnceCall> offers = ConcurrentHashMap.newKeySet();

  final Renewer renewer;
  private final Lane lane;
  private volatile boolean hasWaitedInVain;

  private Core(Context context, String name) {
    settings = context.settings();
    clock = context.clock();
    threads = context.threads();
    cluster = new Cluster(context, name);
    lane = Lane.forCalls(cluster);
    calls = new Calls(cluster, lane);
    renewer = new Renewer(cluster, holds);
  }

  static Core connect(Context context) throws InterruptedException {
    double deadline =
        context.clock().now() + Math.max(context.settings().timeout, MIN_CONNECT_TIMEOUT);
    Core core = null;
    boolean isConnected = false;
    try {
      core = new Core(context, new Census(context).take(deadline));
      // A silent endpoint may have cost the census much of the time.
      double greetedBy = Math.max(deadline, core.deadline());
      new Calls(core.cluster, core.renewer.lane)
          .make(Request.GREETING, greetedBy, () -> {})
          .success();
      core.start();
      isConnected = true;
      return core;
    } finally {
      if (!isConnected) {
        context.threads().close();
        if (core != null) {
          core.holds.close();
        }
      }
    }
  }

  /** The deadline of a call that begins now. */
  double deadline() {
    return clock.now() + settings.timeout;
  }

  /** Work that a close has stopped can still read. */
  void requireRunning() {
    if (isOver()) {
      throw Holds.closed();
    }
  }

  /** Whether a close has ended while places remained. */
  boolean hasWaitedInVain() {
    return hasWaitedInVain;
  }

  /**
   * Removes a place in the background, where no interrupt can stop that, and then stops counting
   * it. The latch opens at the end.
   */
  CountDownLatch leave(String name, Request request, Runnable check) {
    var ended = new CountDownLatch(1);
    // By then the place has expired, unless the cluster has had no leader for a whole TTL.
    double deadline = clock.now() + 2 * cluster.timing.grantedTtl();
    threads.execute(
        () -> {
          try {
            Answer answer = Threads.uninterruptibly(() -> calls.make(request, deadline, check));
            if (!answer.is("lost")) {
              answer.success();
            }
          } catch (HoldfastException failure) {
            threads.warn(
                "unreleased",
                "the queue entry in " + name + " is left to expire: " + failure.getMessage());
          } finally {
            holds.leave();
            ended.countDown();
          }
        });
    return ended;
  }

  /**
   * Begins a close that lets jobs finish. Returns when no awaited hold is left, at that time, or
   * when another thread has closed the client.
   */
  void drain(double until, Predicate<Hold> isAwaited) {
    holds.drain();
    // First, or a member would grant the locks that become free to this client's own waiters.
    waits.forEach(Wait::hangUpIfRefused);
    while (true) {
      CountDownLatch change = holds.changed.next();
      if (holds.isClosing() || holds.all().stream().noneMatch(isAwaited) || clock.now() >= until) {
        return;
      }
      // A thread has one interrupt, so stopping a leader would also stop the job that it has begun.
      holds.all().stream().filter(it -> it.isLeader && !holds.hasJobInside(it)).forEach(Core::stop);
      clock.awaitUninterruptibly(change, until);
    }
  }

  void close() {
    holds.close();
    // First, or a member would grant the locks that become free to this client's own waiters.
    waits.forEach(Wait::hangUpIfRefused);
    holds.all().forEach(Core::stop);
    lane.endPauseBy(Clock.LONG_AGO);
    double grace = settings.grace.orElse(cluster.timing.grantedTtl() / 5);
    if (clock.awaitUninterruptibly(holds.ended, deadline() + grace)) {
      return;
    }
    // The process may end before these calls give up, and before their events are logged.
    offers.forEach(it -> it.reportUnrecorded("the close has waited in vain"));
    hasWaitedInVain = true;
    clock.awaitUninterruptibly(threads.logged(), clock.now() + MAX_LOG_FLUSH);
    List<String> names = holds.all().stream().filter(Hold::isWorking).map(it -> it.name).toList();
    if (!names.isEmpty()) {
      throw new StillHeld(
          "the work under " + names + " has not returned, and keeps its lock until it does");
    }
    throw new Unavailable("no member has confirmed the releases: " + lane.trouble());
  }

  private static void stop(Hold hold) {
    hold.stop(Holds::closed);
  }

  private void start() {
    threads.repeat("holdfast-renewals", this::isOver, renewer::step);
    threads.repeat("holdfast-deadlines", this::isOver, this::watchDeadlines);
    Credentials credentials = cluster.context.credentials();
    if (credentials.canChange()) {
      threads.repeat("holdfast-files", this::isOver, () -> credentials.follow(clock, threads));
    }
  }

  private boolean isOver() {
    return holds.ended.getCount() == 0;
  }

  private void watchDeadlines() throws InterruptedException {
    double now = clock.now();
    holds.all().forEach(it -> it.inspect(now));
    holds.deadlines.sleepBriefly(clock, holds.firstStopAt());
  }

  private void end() {
    lane.close();
    renewer.lane.close();
    threads.close();
  }
}
