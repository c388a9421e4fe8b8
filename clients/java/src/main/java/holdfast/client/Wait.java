package holdfast.client;

import holdfast.client.HoldfastException.LockLost;
import holdfast.client.Lane.Exchange;
import holdfast.client.Request.Route;
import java.util.HashMap;
import java.util.Map;
import java.util.UUID;

/**
 * One wait for a lock. Its polls have the same request id, and so the same place at any member. It
 * ends with a hold, or leaves no place behind.
 */
final class Wait implements Calls.Call {
  /** The hold, or else the answer that has ended the wait. */
  record End(Hold hold, Answer answer) {
    Hold holdOrThrow() {
      if (hold == null) {
        throw answer.toException();
      }
      return hold;
    }
  }

  private final Core core;
  private final Map<String, Object> terms;
  private final String name;
  private final boolean isCandidate;
  private final double endsAt;
  private boolean keepsPlace;
  private long polls;
  private boolean mayHavePlace;

  /** The terms are the fields of the request that describe the lock. */
  Wait(Core core, Map<String, ?> terms, double endsAt) {
    this.core = core;
    this.endsAt = endsAt;
    this.terms = new HashMap<>(terms);
    this.terms.put("ttl_seconds", core.settings.ttl);
    this.terms.put("owner", core.settings.owner);
    this.terms.put("request_id", UUID.randomUUID().toString());
    name = (String) terms.get("name");
    isCandidate = terms.containsKey("value");
  }

  /** Throws {@link LockLost} if a candidate is asked to yield. */
  End run() throws InterruptedException {
    core.holds.enter();
    boolean isHeld = false;
    try {
      End end = poll();
      isHeld = end.hold != null;
      return end;
    } finally {
      if (!isHeld && mayHavePlace) {
        core.leave(name, new Request(Route.CANCEL, terms), () -> {});
      } else if (!isHeld) {
        core.holds.leave();
      }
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
    core.holds.requireOpen();
  }

  @Override
  public void sent() {
    polls++;
    mayHavePlace = true;
  }

  private End poll() throws InterruptedException {
    double deadline = Math.max(endsAt + core.settings.timeout, core.deadline());
    while (true) {
      Exchange exchange = core.calls.make(this, deadline);
      Answer answer = exchange.answer();
      if (answer.status() == 200) {
        core.cluster.timing = new Timing(answer.json().number("ttl_seconds"));
        warnOfCrash(answer.json());
        var hold = new Hold(core, terms, exchange);
        // The next poll renews a grant that was long on its way.
        if (hold.lease.isFresh(core.clock.now())) {
          hold.begin();
          return new End(hold, answer);
        }
      } else if (!answer.is("busy") || !keepsPlace) {
        boolean isFirstRefused = polls == 1 && answer.status() < 500;
        mayHavePlace = answer.status() != 409 && !isFirstRefused;
        return new End(null, answer);
      } else if (isCandidate && answer.json().has("asked")) {
        throw new LockLost("the candidate for " + name + " was asked to yield");
      }
    }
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
