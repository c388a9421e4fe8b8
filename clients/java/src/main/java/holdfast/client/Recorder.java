package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.client.HoldfastException.Exhausted;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.HoldfastException.Refused;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.HoldfastException.Unrecorded;
import holdfast.client.OnceCall.Terms;
import holdfast.client.Request.Route;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;

/**
 * The calls with which the members keep the record of one hold of once. Each is repeated after any
 * doubt, because a member recognizes a repetition.
 */
final class Recorder {
  /** Between two tries that are refused. */
  static final double PAUSE = 0.25;

  /** An outage delays a cancellation or a close at most this long. The unused start then stays. */
  private static final double MAX_TAKE_BACK = 5;

  private static final int MAX_DETAIL_CHARS = 256;

  /** Logs, paces and limits a series of refusals: to a minute, or to that time if it is later. */
  static final class Refusals {
    /** An alarm can last for hours. */
    private static final double MAX_PAUSE = 2;

    private final Core core;
    private final Terms terms;
    private double until;
    private double pause;

    Refusals(Core core, Terms terms, double until) {
      this.core = core;
      this.terms = terms;
      this.until = until;
    }

    /** Returns the pause before the next try, or throws the refusal at the limit. */
    double tolerate(HoldfastException refusal) {
      double now = core.clock.now();
      if (pause == 0) {
        until = Math.max(until, now + OnceCall.ASSUMED_OUTAGE);
        String text = "the cluster refuses a call for " + terms.key() + ", which is repeated: ";
        core.threads.warn("refused", text + refusal.getMessage());
      } else if (now >= until) {
        throw refusal;
      }
      pause = Math.min(Math.max(2 * pause, PAUSE), MAX_PAUSE);
      return pause * (1 - Math.random() / 4);
    }
  }

  private final Core core;
  private final Clock clock;
  private final Hold hold;
  private final Terms terms;
  private long attempt;
  private boolean hasReleased;

  Recorder(Hold hold, Terms terms) {
    this.hold = hold;
    this.terms = terms;
    core = hold.core;
    clock = core.clock;
  }

  /** It needs no lock, and only looks for a success. */
  static Request look(Terms terms) {
    return new Request(Route.BEGIN, fields(terms));
  }

  /** Returns a start or a success. The holds with the unused tokens have done no work. */
  Json begin(List<Long> unused, double patientUntil, Runnable check) throws InterruptedException {
    Request request = request(Route.BEGIN, Map.of("unused", unused));
    var refusals = new Refusals(core, terms, patientUntil);
    Answer answer = core.calls.make(request, Clock.NEVER, check);
    while (answer.isAlarm()) {
      clock.sleep(clock.now() + refusals.tolerate(answer.toException()), check);
      answer = core.calls.make(request, Clock.NEVER, check);
    }
    Json begun = answer.success();
    String verdict = begun.text("verdict");
    if (!"WORK".equals(verdict) && !"DONE".equals(verdict)) {
      throw new Exhausted(begun.text("message"));
    } else if (begun.has("message")) {
      core.threads.warn("crashed", begun.text("message"));
      // Work that has ended its process may do so again, before the warning is written.
      clock.await(core.threads.logged(), clock.now() + Clock.SLICE, () -> {});
    }
    attempt = begun.integer("attempt");
    return begun;
  }

  /** Undoes the start, if that was or will be written, or logs why it stays. */
  void takeBack() {
    Request request = request(Route.FINISH, Map.of("outcome", "UNUSED"));
    double deadline = clock.now() + Math.min(MAX_TAKE_BACK, core.settings.timeout);
    try {
      Threads.uninterruptibly(() -> core.calls.make(request, deadline, hold::requireHome))
          .success();
    } catch (HoldfastException failure) {
      String text = "an attempt without work may stay counted in " + terms.key() + ": ";
      core.threads.warn("unrecorded", text + failure.getMessage());
    }
  }

  /** With a retention, keeps the start from expiring until the result is cancelled. */
  Future<?> keepStart() {
    return terms.retention() > 0
        ? core.threads.submit(this::renew)
        : CompletableFuture.completedFuture(null);
  }

  /**
   * Offers the result through outages, refusals and interrupts. The lock is renewed meanwhile.
   *
   * @param failure its description, or null for a success
   * @param wait the whole wait of the call, which counts again from now
   * @param releases whether the same commit frees the lock
   * @throws Unrecorded if it may not be recorded
   */
  void finish(String failure, double wait, boolean releases) {
    // The encoding replaces half a surrogate pair, for which a member would refuse the result.
    byte[] detail =
        failure == null
            ? new byte[0]
            : failure.substring(0, Math.min(failure.length(), MAX_DETAIL_CHARS)).getBytes(UTF_8);
    String outcome = failure == null ? "SUCCEEDED" : "FAILED";
    Request result =
        request(Route.FINISH, Map.of("outcome", outcome, "detail", detail, "release", releases));
    // A result outlasts at least what a start does: an outage of a TTL, and then an alarm.
    double deadline = clock.now() + Math.max(wait, hold.lease.ttl + OnceCall.ASSUMED_OUTAGE);
    core.offers.add(this);
    try {
      offer(result, deadline);
      hasReleased = releases;
    } catch (HoldfastException refusal) {
      throw (Unrecorded) new Unrecorded(reportUnrecorded(refusal.getMessage())).initCause(refusal);
    } finally {
      core.offers.remove(this);
    }
  }

  /** Whether the result has freed the lock. */
  boolean hasReleased() {
    return hasReleased;
  }

  /** Returns the text, and logs it once for each result. Any thread may call it. */
  String reportUnrecorded(String cause) {
    String text =
        "the result in "
            + terms.key()
            + " may not be recorded, so the work can run again: "
            + cause;
    if (core.offers.remove(this)) {
      core.threads.warn("unrecorded", text);
    }
    return text;
  }

  private void offer(Request result, double deadline) {
    double soon = core.deadline();
    Runnable check =
        () -> {
          hold.requireHome();
          if (core.hasWaitedInVain() && clock.now() >= soon) {
            throw Holds.closed();
          }
        };
    var refusals = new Refusals(core, terms, deadline);
    HoldfastException refusal = null;
    while (true) {
      Answer answer;
      try {
        answer = Threads.uninterruptibly(() -> core.calls.make(result, deadline, check));
      } catch (Unavailable late) {
        if (refusal == null) {
          throw late;
        }
        throw (Refused) new Refused(refusal.getMessage()).initCause(late);
      }
      if (answer.status() == 200) {
        return;
      }
      refusal = answer.toException();
      if (refusal instanceof LockLost) {
        throw refusal;
      }
      // A result does not back off, because a crash meanwhile would repeat its work.
      refusals.tolerate(refusal);
      clock.awaitUninterruptibly(new CountDownLatch(1), clock.now() + PAUSE);
    }
  }

  private Void renew() throws InterruptedException {
    Request request = request(Route.RENEW, Map.of());
    while (true) {
      clock.sleep(clock.now() + hold.lease.ttl, () -> {});
      try {
        core.calls.make(request, Clock.NEVER, hold::requireHeld).success();
      } catch (LockLost | HoldfastException.Closed ended) {
        return null;
      } catch (HoldfastException refusal) {
        String text = "cannot renew the record " + terms.key() + ": " + refusal.getMessage();
        core.threads.warn("refused", text);
      }
    }
  }

  private Request request(Route route, Map<String, ?> further) {
    Map<String, Object> fields = fields(terms);
    fields.putAll(further);
    fields.put("lease", Long.toString(hold.lease.id));
    fields.put("token", hold.token);
    fields.put("attempt", attempt);
    return new Request(route, fields).with(Request.CLUSTER, hold.home.name());
  }

  private static Map<String, Object> fields(Terms terms) {
    var fields = new HashMap<String, Object>();
    fields.put("name", Utf8.encode(terms.name()));
    fields.put("id", Utf8.encode(terms.id()));
    fields.put("attempts", terms.attempts() == OnceCall.UNLIMITED ? 0 : terms.attempts());
    fields.put("retention_seconds", (long) Math.ceil(terms.retention()));
    return fields;
  }
}
