package holdfast.client;

import holdfast.client.HoldfastException.Closed;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.Lane.Exchange;
import holdfast.client.Request.Route;
import java.util.HashMap;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CountDownLatch;

/**
 * One wait for a lock. Its polls have the same request id, and so the same place at any member. It
 * ends with a hold, or leaves no place behind.
 */
final class Wait implements Calls.Call {
  /** An outage delays a cancelled wait by no more than this, or the timeout. */
  private static final double MAX_WITHDRAWAL = 5;

  /** The hold, or else the answer that has ended the wait for the lock of that name. */
  record End(String name, Hold hold, Answer answer) {
    Hold holdOrThrow() {
      if (hold == null) {
        throw answer.is("busy") ? answer.toBusy(name) : answer.toException();
      }
      return hold;
    }
  }

  private final Core core;
  private final Map<String, Object> terms;
  private final String name;
  private final boolean isCandidate;
  private final Thread caller = Thread.currentThread();
  private final LongWait longWait;
  private final double endsAt;
  private final double patienceForSpace;
  private volatile Exchange latestPoll;
  private double fullSince = Clock.NEVER;
  private boolean keepsPlace;
  private long polls;
  private boolean mayHavePlace;

  /** The terms are the fields of the request that describe the lock. */
  Wait(Core core, Map<String, ?> terms, double endsAt) {
    this(core, terms, endsAt, 0);
  }

  /** Within its time, this wait outlasts a store that is full for {@code patienceForSpace}. */
  Wait(Core core, Map<String, ?> terms, double endsAt, double patienceForSpace) {
    this.patienceForSpace = patienceForSpace;
    this.core = core;
    this.endsAt = endsAt;
    this.terms = new HashMap<>(terms);
    this.terms.put("ttl_seconds", core.settings.ttl);
    this.terms.put("owner", core.settings.owner);
    this.terms.put("request_id", UUID.randomUUID().toString());
    name = (String) terms.get("name");
    Names.requireStable(name + " " + terms.get("once"));
    isCandidate = terms.containsKey("value");
    longWait = new LongWait(core, name, endsAt, isCandidate || terms.containsKey("once"));
  }

  /** Throws {@link LockLost} if a candidate is asked to yield. */
  End run() throws InterruptedException {
    core.holds.enter(isCandidate);
    core.waits.add(this);
    boolean isHeld = false;
    boolean isCancelled = false;
    try {
      End end = poll();
      isHeld = end.hold != null;
      return end;
    } catch (InterruptedException | Closed cancelled) {
      isCancelled = true;
      throw cancelled;
    } finally {
      core.waits.remove(this);
      if (!isHeld && mayHavePlace) {
        withdraw(isCancelled);
      } else if (!isHeld) {
        core.holds.leave();
      }
    }
  }

  /** Ends the present poll if a close has ended this wait. Any thread may call it. */
  void hangUpIfRefused() {
    Exchange poll = latestPoll;
    if (poll != null && !core.holds.admits(caller, isCandidate)) {
      poll.abort();
    }
  }

  @Override
  public Request request() {
    double left = Math.max(endsAt - core.clock.now(), 0);
    double poll = Math.min(core.cluster.timing.poll(), core.settings.ttl);
    keepsPlace = left > poll;
    var fields = new HashMap<>(terms);
    fields.put("wait_seconds", Math.min(left, poll));
    fields.put("keep_place_seconds", keepsPlace ? poll : 0);
    return new Request(Route.ACQUIRE, Json.write(fields), Map.of(), Math.min(left, poll));
  }

  @Override
  public void check() {
    core.holds.requireAdmitted(isCandidate);
    longWait.warnIfDue();
  }

  @Override
  public void sent(Exchange exchange) {
    polls++;
    mayHavePlace = true;
    latestPoll = exchange;
    hangUpIfRefused();
  }

  /** Removes the place, and a start of once that a member may have recorded for it. */
  private void withdraw(boolean isCancelled) {
    var fields = new HashMap<String, Object>(terms);
    if (terms.containsKey("once")) {
      fields.put("unused", true);
    }
    var request = new Request(Route.CANCEL, fields);
    CountDownLatch ended = core.leave(name, request, () -> {});
    // A process often exits after a cancellation, and the client's threads end with it.
    if (isCancelled) {
      double until = Math.min(core.deadline(), core.clock.now() + MAX_WITHDRAWAL);
      core.clock.awaitUninterruptibly(ended, until);
    }
  }

  private End poll() throws InterruptedException {
    double deadline = Math.max(endsAt + core.settings.timeout, core.deadline());
    while (true) {
      Exchange exchange = core.calls.make(this, deadline);
      Answer answer = exchange.answer();
      if (answer.is("no_space") && pauseForSpace(answer)) {
        continue;
      }
      fullSince = Clock.NEVER;
      if (answer.status() == 200) {
        core.cluster.timing = new Timing(answer.json().number("ttl_seconds"));
        warnOfCrash(answer.json());
        var hold = new Hold(core, terms, exchange);
        // The next poll renews a grant that was long on its way.
        if (hold.lease.isFresh(core.clock.now())) {
          hold.begin();
          return new End(name, hold, answer);
        }
      } else if (!answer.is("busy") || !keepsPlace) {
        boolean isFirstRefused = polls == 1 && answer.status() < 500;
        mayHavePlace = answer.status() != 409 && !isFirstRefused;
        return new End(name, null, answer);
      } else if (isCandidate && answer.json().has("asked")) {
        throw new LockLost("the candidate for " + name + " was asked to yield");
      } else {
        longWait.noteBusy(answer.json());
      }
    }
  }

  /** Returns false, without a pause, if the refusal must end the wait. */
  private boolean pauseForSpace(Answer refusal) throws InterruptedException {
    double now = core.clock.now();
    boolean isNews = Double.isInfinite(fullSince);
    fullSince = Math.min(fullSince, now);
    double givesUpAt = Math.min(fullSince + patienceForSpace, endsAt);
    if (now >= givesUpAt) {
      return false;
    }
    if (isNews) {
      core.threads.warn(
          "refused", name + " waits for free space in the store: " + refusal.message());
    }
    double pause = core.cluster.timing.backoff(Clock.NEVER, now - fullSince, Math.random());
    core.clock.sleep(Math.min(now + pause, givesUpAt), this::check);
    return true;
  }

  /** Only the first answer with a grant of once names the attempt that has crashed. */
  private void warnOfCrash(Json grant) {
    if (grant.has("crashed")) {
      Json crashed = grant.get("crashed");
      String text =
          "attempt %s of %s %s by %s has recorded no result, and is repeated"
              .formatted(crashed.text("attempt"), name, terms.get("once"), crashed.text("owner"));
      core.threads.warn("crashed", text);
    }
  }
}
