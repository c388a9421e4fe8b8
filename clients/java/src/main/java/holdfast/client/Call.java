package holdfast.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import holdfast.client.Answer.Verdict;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.Request.Route;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;

/**
 * Repeats one request until it is served or its time is over. A request that is only slow stays
 * where it is, and has its member checked.
 *
 * <p>Each attempt runs on a thread of the client, so an interrupt of the caller reaches no socket,
 * and a virtual thread only parks.
 */
final class Call {
  /** The lane backs off only while its probes fail, so a call also does by itself, up to this. */
  private static final double MAX_PAUSE = 1;

  /** An upload shows no progress, so it gets the time that it needs on such a link. */
  private static final double SLOW_BYTES_PER_SECOND = 100_000;

  private static final int FAILURES_WITHOUT_PAUSE = 2;
  private static final int MAX_OPEN_ATTEMPTS = 4;

  private final Calls calls;
  private final Cluster cluster;
  private final Clock clock;
  private final boolean isRepeatable;
  private final double deadline;
  private final Runnable check;
  private final double beganAt;
  private final List<Exchange> open = new ArrayList<>();
  private final Semaphore news = new Semaphore(0);
  private double patience = Check.PATIENCE;
  private double uploadTime;
  private double repeatAfter;
  private double pausedUntil = Clock.LONG_AGO;
  private int failures;
  private String trouble;
  private boolean isInDoubt;

  /**
   * @param isRepeatable whether it may be sent again after an attempt that may have been applied
   * @param check throws if nothing more must be sent
   */
  Call(Calls calls, boolean isRepeatable, double deadline, Runnable check) {
    this.calls = calls;
    this.isRepeatable = isRepeatable;
    this.deadline = deadline;
    this.check = check;
    cluster = calls.cluster;
    clock = cluster.context.clock();
    beganAt = clock.now();
  }

  /** After the call: whether an attempt without a final answer may have been applied. */
  boolean isInDoubt() {
    return isInDoubt;
  }

  /** Returns an answer that was served, which may be an error. */
  Answer make(Request request) throws InterruptedException {
    return make(request, () -> null);
  }

  /** The preparation runs before each attempt. */
  Answer make(Request request, Threads.Blocking<?> preparation) throws InterruptedException {
    uploadTime = request.body().length() / SLOW_BYTES_PER_SECOND;
    // The writes that wait for it may have all the room.
    boolean needsRoom = request.route() != Route.OPEN_WRITER;
    if (needsRoom && !clock.acquire(calls.room, deadline, check)) {
      throw new Unavailable("the client's other calls have left no room for this one in time");
    }
    try {
      while (true) {
        Answer served = takeEnded(request.route());
        if (served != null) {
          return served;
        }
        check.run();
        double dueAt = Math.min(advance(request, preparation), deadline);
        double wait = Math.min(dueAt - clock.now(), Clock.SLICE);
        if (news.tryAcquire(Clock.nanos(wait), NANOSECONDS)) {
          news.drainPermits();
        }
      }
    } finally {
      List.copyOf(open).forEach(this::abort);
      if (needsRoom) {
        calls.room.release();
      }
    }
  }

  /** Returns when to look again. */
  private double advance(Request request, Threads.Blocking<?> preparation)
      throws InterruptedException {
    double now = clock.now();
    if (Thread.interrupted()) {
      throw new InterruptedException();
    } else if (now >= deadline) {
      throw unavailable();
    } else if (isRepeatable) {
      open.stream().filter(it -> it.link.isAbandoned()).toList().forEach(this::abort);
    }
    if (now >= sendAt()) {
      preparation.call();
      send(request);
    }
    return open.isEmpty() ? sendAt() : Math.min(sendAt(), watch(open.get(open.size() - 1)));
  }

  private double sendAt() {
    if (open.isEmpty()) {
      return pausedUntil;
    }
    boolean mayHedge = isRepeatable && open.size() < MAX_OPEN_ATTEMPTS;
    return mayHedge ? open.get(open.size() - 1).activeAt + hedgingDelay() : Clock.NEVER;
  }

  /** A probe proves nothing where it may take another way than the request. */
  private double hedgingDelay() {
    if (repeatAfter == 0) {
      boolean hasOwnSocket = "http".equals(open.get(0).link.address().endpoint().getScheme());
      double direct = hasOwnSocket ? cluster.context.settings().timeout / 2 : Clock.NEVER;
      double least = cluster.isDirect() ? Math.max(direct, Timing.PROMPT) : Timing.PROMPT;
      repeatAfter = Math.max(least, 2 * calls.took) + uploadTime;
    }
    return repeatAfter;
  }

  private void send(Request request) throws InterruptedException {
    Link link = calls.lane.take(open.isEmpty() ? deadline : Clock.LONG_AGO, check);
    if (link == null && open.isEmpty()) {
      throw unavailable();
    }
    repeatAfter *= open.isEmpty() ? 1 : 2;
    if (link != null) {
      open.add(new Exchange(link, request));
    }
  }

  /** Has the member checked if it is silent. Returns when that is next due. */
  private double watch(Exchange exchange) {
    double now = clock.now();
    double heardAt = Math.max(exchange.activeAt, exchange.link.heardAt);
    if (heardAt < exchange.suspectedAt) {
      calls.lane.suspect(exchange.link);
      return now + Clock.SLICE;
    } else if (exchange.suspectedAt > Clock.LONG_AGO && !cluster.isDirect()) {
      // Further probes could turn a proxy's round robin back to the member that has stalled.
      return Clock.NEVER;
    } else if (now < heardAt + patience) {
      return heardAt + patience;
    }
    exchange.suspectedAt = now;
    patience *= 2;
    calls.lane.suspect(exchange.link);
    return now + Clock.SLICE;
  }

  private Answer takeEnded(Route route) {
    for (Exchange exchange : List.copyOf(open)) {
      Answer answer = exchange.answer;
      if (answer == null) {
        continue;
      }
      open.remove(exchange);
      Verdict verdict = answer.verdict(route);
      if (verdict == Verdict.SERVED) {
        calls.took = clock.now() - exchange.sentAt;
        calls.lane.served();
        return answer;
      }
      calls.lane.failed(exchange.link, answer);
      trouble = exchange.link.address() + ": " + answer.message();
      isInDoubt |= verdict == Verdict.UNKNOWN;
      // A member of the previous release will not gain the route.
      if (route == Route.OPEN_WRITER && answer.isUnrouted()) {
        return answer;
      } else if (isInDoubt && !isRepeatable) {
        throw new Unavailable(trouble);
      }
      backOff(answer);
    }
    return null;
  }

  private void backOff(Answer failure) {
    failures++;
    if (failures > FAILURES_WITHOUT_PAUSE || failure.isOverload()) {
      double now = clock.now();
      double pause = cluster.timing.backoff(Clock.NEVER, (now - beganAt) / 2, Math.random());
      pausedUntil = now + Math.min(pause, MAX_PAUSE);
    }
  }

  private void abort(Exchange exchange) {
    open.remove(exchange);
    exchange.task.cancel(true);
    isInDoubt = true;
  }

  private Unavailable unavailable() {
    String why =
        open.isEmpty()
            ? trouble == null ? cluster.trouble : trouble
            : open.get(0).link.address() + ": no response in time";
    return new Unavailable("no member has served the call in time: " + why);
  }

  /** One attempt. It releases its link when it ends. */
  private final class Exchange implements Connection.Listener {
    final Link link;
    final double sentAt = clock.now();
    final Future<?> task;
    double suspectedAt = Clock.LONG_AGO;
    volatile double activeAt = sentAt;
    volatile Answer answer;

    Exchange(Link link, Request request) {
      this.link = link;
      Runnable wake = news::release;
      link.movers.add(wake);
      task =
          cluster
              .context
              .threads()
              .submit(
                  () -> answer = cluster.send(link, request, this),
                  () -> {
                    answer = answer == null ? Answer.SILENCE : answer;
                    link.movers.remove(wake);
                    link.release();
                    wake.run();
                  });
    }

    @Override
    public void progress() {
      activeAt = clock.now();
      link.heardAt = activeAt;
    }
  }
}
