package holdfast.client;

import holdfast.client.HoldfastException.Closed;
import holdfast.client.HoldfastException.InvalidArgument;
import holdfast.client.HoldfastException.LockLost;
import holdfast.client.HoldfastException.Refused;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.HoldfastException.Unrecorded;
import holdfast.client.HoldfastException.Unsupported;
import holdfast.client.Ticket.Role;
import holdfast.client.Ticket.Want;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.Future;

/**
 * One call of a {@link Once}: it looks for a success, waits for the lock, has the start recorded,
 * works, and has the result recorded. The members keep the record.
 */
final class OnceCall {
  static final long DEFAULT_ATTEMPTS = 3;
  static final long UNLIMITED = Long.MAX_VALUE;

  /** The members' limit for the attempts, and for the seconds of a retention. */
  static final long MAX_NUMBER = (1L << 32) - 1;

  // The default wait allows this much for each attempt, and for an outage before the first.
  private static final double ASSUMED_WORK = 3600;
  static final double ASSUMED_OUTAGE = 60;

  /** What remains of a wait that has run out. 0 would be a try. */
  private static final double LAST_MOMENT = 0.001;

  /** Before cluster version 7, only this value makes the waiters standbys, which raise no alert. */
  private static final String LOCK_VALUE = "holdfast:once";

  /** A wait of null is the default. A pause or retention of 0 is none. */
  record Terms(
      String name,
      String id,
      long attempts,
      Duration maxWait,
      double retryPause,
      double retention,
      String label) {
    /** The key of the record, for people. */
    String key() {
      return "\"" + name + ".once/" + id + "\"";
    }
  }

  /** The attempt that may begin under the hold, or without a hold the one that has succeeded. */
  private record Turn(Hold hold, Recorder recorder, long attempt) {}

  private final Core core;
  private final Clock clock;
  private final Terms terms;
  private final List<Want> wants;
  private final double wait;
  private final double endsAt;

  /** With a pause or a wait of its own, the call outlasts a full store for its whole wait. */
  private final double patientUntil;

  OnceCall(Core core, Terms terms) {
    Names.requireStable(terms.name + " " + terms.id);
    this.core = core;
    this.terms = terms;
    clock = core.clock;
    wants = List.of(Want.exclusive(terms.name, Utf8.encode(LOCK_VALUE)));
    long attempts = terms.attempts == UNLIMITED ? DEFAULT_ATTEMPTS : terms.attempts;
    double forEach = ASSUMED_WORK + 2 * core.cluster.timing.grantedTtl() + terms.retryPause;
    wait =
        terms.maxWait == null ? attempts * forEach + ASSUMED_OUTAGE : Clock.seconds(terms.maxWait);
    endsAt = clock.now() + wait;
    patientUntil = terms.maxWait != null || terms.retryPause > 0 ? endsAt : Clock.LONG_AGO;
  }

  <T, E extends Exception> Once.Done<T> run(Work<Attempt, T, E> work)
      throws E, InterruptedException {
    if (terms.maxWait == null) {
      Enclosing.refuseDeadlock(core.cluster.identity.home(), wants);
    }
    Outcome<T> failed = null;
    while (true) {
      Turn turn;
      try {
        turn = admit();
      } catch (Closed closed) {
        throw closed;
      } catch (HoldfastException refusal) {
        // Callers take the error of a wait to mean that no work has run.
        if (failed != null) {
          failed.<E>get();
        }
        throw refusal;
      }
      if (turn.hold == null) {
        return new Once.Done<>(false, turn.attempt, Optional.empty());
      }
      try {
        var attempt = new Attempt(turn.hold, terms.id, turn.attempt);
        Outcome<T> outcome = perform(turn, attempt, work);
        if (!report(turn, attempt, outcome.failure())) {
          return new Once.Done<>(true, turn.attempt, Optional.ofNullable(outcome.<E>get()));
        }
        failed = outcome;
        double pausedUntil = Math.min(clock.now() + terms.retryPause, endsAt);
        clock.sleep(pausedUntil, core.holds::requireRetryAllowed);
      } finally {
        release(turn);
      }
      if (clock.now() >= endsAt) {
        failed.<E>get();
      }
    }
  }

  /** A result that has freed the lock needs no wait for that. */
  private static void release(Turn turn) {
    if (turn.recorder.hasReleased()) {
      turn.hold.release();
    } else {
      turn.hold.releaseAndWait();
    }
  }

  private Turn admit() throws InterruptedException {
    long succeeded = findSuccess();
    if (succeeded > 0) {
      return new Turn(null, null, succeeded);
    }
    var unused = new ArrayList<Long>();
    var refusals = new Recorder.Refusals(core, terms, patientUntil);
    while (true) {
      HoldfastException failure;
      double pause = Recorder.PAUSE;
      Hold hold = null;
      try {
        double left = Math.min(Math.max(endsAt - clock.now(), LAST_MOMENT), wait);
        hold = core.acquire(wants, Role.ONCE, left, terms.label);
        return start(hold, unused);
      } catch (Refused refusal) {
        if (hold != null || !refusal.isPassing() || wait == 0) {
          throw refusal;
        }
        failure = refusal;
        pause = refusals.tolerate(refusal);
      } catch (LockLost loss) {
        if (hold == null) {
          throw loss;
        }
        unused.add(hold.token);
        failure = new Unavailable("the work has not begun within the wait: " + loss.getMessage());
      }
      // The last try needs time for its answer.
      double lastTryAt = endsAt - Recorder.PAUSE;
      if (clock.now() >= lastTryAt) {
        throw failure;
      }
      clock.sleep(Math.min(clock.now() + pause, lastTryAt), this::requireAdmitted);
    }
  }

  /**
   * Returns the attempt that has succeeded, or 0. A caller that is refused queues, and meets the
   * refusal again there.
   */
  private long findSuccess() throws InterruptedException {
    requireAdmitted();
    double deadline = Math.max(endsAt, core.deadline());
    Answer answer = core.calls.make(Recorder.look(terms), deadline, this::requireAdmitted);
    if (answer.status() != 200) {
      HoldfastException refusal = answer.toException();
      if (refusal instanceof InvalidArgument || refusal instanceof Unsupported) {
        throw refusal;
      }
    }
    return "DONE".equals(answer.json().text("verdict")) ? answer.json().integer("attempt") : 0;
  }

  /** Unless it returns a turn with the hold, that is released, and its start taken back. */
  private Turn start(Hold hold, List<Long> unused) throws InterruptedException {
    var recorder = new Recorder(hold, terms);
    Runnable check =
        () -> {
          HoldfastException stop = hold.reasonToStop();
          if (stop != null) {
            throw stop;
          }
          requireAdmitted();
        };
    boolean isStarted = false;
    try {
      Json begun = recorder.begin(unused, patientUntil, check);
      if ("DONE".equals(begun.text("verdict"))) {
        return new Turn(null, null, begun.integer("attempt"));
      }
      // After an outage, the start may be confirmed before a renewal is.
      double least = (hold.lease.stopAt() - hold.lease.renewedAt()) / 3;
      while (hold.lease.stopAt() - clock.now() < least) {
        clock.sleep(clock.now() + Recorder.PAUSE, check);
      }
      check.run();
      isStarted = true;
      return new Turn(hold, recorder, begun.integer("attempt"));
    } catch (InterruptedException | Closed stop) {
      recorder.takeBack();
      throw stop;
    } finally {
      if (!isStarted) {
        hold.endWork();
        hold.releaseAndWait();
      }
    }
  }

  private void requireAdmitted() {
    core.holds.requireAdmitted(Role.ONCE);
  }

  private <T> Outcome<T> perform(Turn turn, Attempt attempt, Work<Attempt, T, ?> work) {
    Future<?> renewals = turn.recorder.keepStart();
    Outcome<T> outcome = turn.hold.perform(() -> work.call(attempt));
    renewals.cancel(true);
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
  private boolean report(Turn turn, Attempt attempt, Throwable failure) {
    Hold hold = turn.hold;
    if (hold.isLost()) {
      return false;
    } else if (hold.isUnused()) {
      turn.recorder.takeBack();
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
            && turn.attempt < terms.attempts;
    try {
      turn.recorder.finish(failure == null ? null : attempt.describe(failure), wait, !retries);
    } catch (Unrecorded unrecorded) {
      if (failure == null) {
        throw unrecorded;
      }
      failure.addSuppressed(unrecorded);
      return false;
    }
    return retries;
  }
}
