package holdfast.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import holdfast.client.HoldfastException.Closed;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.HoldfastException.Unrecorded;
import holdfast.client.Request.Route;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.Callable;

/**
 * One call of a {@link Once}. The members keep the record, so this only waits, works and reports.
 */
final class OnceCall {
  static final long DEFAULT_ATTEMPTS = 3;
  static final long UNLIMITED = Long.MAX_VALUE;

  // The default wait allows this much for each attempt, and for an outage before the first.
  private static final double ASSUMED_WORK = 3600;
  private static final double ASSUMED_OUTAGE = 60;

  private static final double PAUSE_AFTER_REFUSAL = 1;
  private static final int MAX_DETAIL_CHARS = 256;

  /** A wait of null is the default. A pause or retention of 0 is none. */
  record Terms(
      String name,
      String id,
      long attempts,
      Duration maxWait,
      double retryPause,
      double retention) {}

  private final Core core;
  private final Clock clock;
  private final Terms terms;
  private final double wait;
  private final double endsAt;

  OnceCall(Core core, Terms terms) {
    this.core = core;
    this.terms = terms;
    clock = core.clock;
    long attempts = terms.attempts == UNLIMITED ? DEFAULT_ATTEMPTS : terms.attempts;
    double forEach = ASSUMED_WORK + 2 * core.cluster.timing.grantedTtl() + terms.retryPause;
    wait =
        terms.maxWait == null ? attempts * forEach + ASSUMED_OUTAGE : Clock.seconds(terms.maxWait);
    endsAt = clock.now() + wait;
  }

  <T, E extends Exception> Once.Done<T> run(Work<Attempt, T, E> work)
      throws E, InterruptedException {
    Outcome<T> failed = null;
    while (true) {
      Hold hold;
      try {
        Wait.End end = admit();
        if (end.answer().is("done")) {
          return new Once.Done<>(false, end.answer().json().integer("attempt"), Optional.empty());
        }
        hold = end.holdOrThrow();
      } catch (Closed closed) {
        throw closed;
      } catch (HoldfastException refusal) {
        // Callers take the error of a wait to mean that no work has run.
        if (failed != null) {
          failed.<E>get();
        }
        throw refusal;
      }
      try {
        var attempt = new Attempt(hold, terms.id);
        Outcome<T> outcome = perform(hold, () -> work.call(attempt));
        if (!report(hold, attempt, outcome.failure())) {
          return new Once.Done<>(
              true, hold.grant.integer("attempt"), Optional.ofNullable(outcome.<E>get()));
        }
        failed = outcome;
        clock.sleep(
            Math.min(clock.now() + terms.retryPause, endsAt), core.holds::requireRetryAllowed);
      } finally {
        hold.release();
      }
      if (clock.now() >= endsAt) {
        failed.<E>get();
      }
    }
  }

  /** Returns the text, and logs it once for each result. Any thread may call it. */
  String reportUnrecorded(String cause) {
    String text =
        "the result of %s %s may not be recorded, so it can run again: %s"
            .formatted(terms.name, terms.id, cause);
    if (core.offers.remove(this)) {
      core.threads.warn("unrecorded", text);
    }
    return text;
  }

  private Wait.End admit() throws InterruptedException {
    var fields = new HashMap<String, Object>(Map.of("name", terms.name, "once", terms.id));
    fields.put("attempts", terms.attempts == UNLIMITED ? "unlimited" : (Object) terms.attempts);
    if (terms.retention > 0) {
      fields.put("retention_seconds", (long) Math.ceil(terms.retention));
    }
    boolean isPatient = terms.maxWait != null || terms.retryPause > 0;
    return new Wait(core, fields, endsAt, isPatient ? Clock.NEVER : ASSUMED_OUTAGE).run();
  }

  private <T> Outcome<T> perform(Hold hold, Callable<T> work) {
    Outcome<T> outcome = hold.perform(work);
    // Cancelled work may have given up half way.
    boolean isCancelled = outcome.failure() == null && Thread.interrupted();
    return isCancelled
        ? outcome.stoppedBy(new InterruptedException("the work was cancelled"))
        : outcome;
  }

  /**
   * Records the result, unless the work has not begun or the lock was lost. Returns whether to
   * pause and try again.
   */
  private boolean report(Hold hold, Attempt attempt, Throwable failure) {
    if (hold.isUnused() || hold.lease.loss(clock.now()) != null) {
      return false;
    }
    boolean isStopped =
        failure instanceof InterruptedException
            || Thread.currentThread().isInterrupted()
            || hold.reasonToStop() != null;
    boolean retries =
        failure instanceof Exception
            && !isStopped
            && terms.retryPause > 0
            && core.holds.allowsRetry()
            && hold.grant.integer("attempt") < terms.attempts;
    var fields = new HashMap<String, Object>(Map.of("handle", hold.handle, "keep_lock", retries));
    fields.put("result", failure == null ? "succeeded" : "failed");
    if (failure != null) {
      fields.put("detail", shortened(attempt.describe(failure)));
    }
    core.offers.add(this);
    try {
      offer(hold, new Request(Route.RELEASE, fields));
    } catch (HoldfastException refusal) {
      String text = reportUnrecorded(refusal.getMessage());
      if (failure == null) {
        throw (Unrecorded) new Unrecorded(text).initCause(refusal);
      }
      failure.addSuppressed(new Unrecorded(text));
      return false;
    } finally {
      core.offers.remove(this);
    }
    if (!retries) {
      hold.lease.release();
    }
    return retries;
  }

  /** Returns when the cluster has accepted the result. The lock is renewed meanwhile. */
  private void offer(Hold hold, Request result) {
    double deadline =
        clock.now() + Math.max(wait, core.cluster.timing.grantedTtl() + ASSUMED_OUTAGE);
    double soon = core.deadline();
    Runnable check =
        () -> {
          hold.requireHome();
          if (core.hasWaitedInVain() && clock.now() >= soon) {
            throw Holds.closed();
          }
        };
    Threads.uninterruptibly(
        () -> {
          while (true) {
            Answer answer = core.calls.make(result, deadline, check);
            if (answer.status() == 200
                || answer.status() == 400
                || answer.toException() instanceof LockLost) {
              return answer.success();
            }
            clock.sleep(clock.now() + PAUSE_AFTER_REFUSAL, check);
          }
        });
  }

  private static String shortened(String text) {
    // The encoding replaces half a surrogate pair, for which a member would refuse the result.
    return new String(
        text.substring(0, Math.min(text.length(), MAX_DETAIL_CHARS)).getBytes(UTF_8), UTF_8);
  }
}
