package holdfast.client;

import static java.util.stream.Collectors.toUnmodifiableSet;

import holdfast.client.HoldfastException.LockLost;
import holdfast.client.Ticket.Role;
import holdfast.client.Ticket.Want;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;

/**
 * One call of {@link Shards#run}. The members say which shards this process should own, and its
 * caller's thread takes and gives up their locks. So a view that lags can delay a move, but never
 * gives a shard two owners.
 */
final class Sharing {
  private static final double SWEEP_INTERVAL = 0.25;

  /** The member is null for a unique id. */
  record Terms(String group, int count, String member, ThreadFactory threads, String label) {}

  /** A shard that is requested, works or rests. */
  private static final class Claim {
    final Ticket ticket;
    Hold hold;
    boolean isHung;

    /** When it may be requested again, after its work has returned. */
    volatile double freeAt = Clock.NEVER;

    Claim(Ticket ticket) {
      this.ticket = ticket;
    }
  }

  private final Core core;
  private final Terms terms;
  private final Task<Shard, ?> task;
  private final Membership membership;
  private final Signal changed;
  private final Map<Integer, Claim> claims = new HashMap<>();

  /** The shards whose owner or claim may have changed. Any thread adds to it. */
  private final Queue<Integer> due = new ConcurrentLinkedQueue<>();

  private final AtomicReference<Throwable> failure = new AtomicReference<>();
  private volatile Set<Integer> owned = Set.of();

  Sharing(Core core, Terms terms, Task<Shard, ?> task) {
    this.core = core;
    this.terms = terms;
    this.task = task;
    membership = new Membership(core, terms.group, terms.member, terms.count, this::assign);
    changed = membership.follow.changed;
  }

  /** Returns the failure that has ended it, when all work has returned. */
  Outcome<Void> run() {
    try {
      membership.start();
      double sweepAt = Clock.LONG_AGO;
      while (failure.get() == null) {
        CountDownLatch change = changed.next();
        membership.follow.requireRunning();
        for (Integer number = due.poll(); number != null; number = due.poll()) {
          advance(number);
        }
        if (core.clock.now() >= sweepAt) {
          sweepAt = sweep();
        }
        core.clock.awaitBriefly(change, sweepAt);
      }
    } catch (InterruptedException | HoldfastException end) {
      failure.compareAndSet(null, end);
    } finally {
      stopAll();
    }
    return new Outcome<>(null, failure.get());
  }

  private void assign(Follow.Update update) {
    Json last = update.messages().get(update.messages().size() - 1);
    if (last.has("group")) {
      Set<Integer> before = owned;
      owned =
          last.get("group").list("shards").stream()
              .map(it -> ((Number) it.value()).intValue())
              .collect(toUnmodifiableSet());
      before.stream().filter(it -> !owned.contains(it)).forEach(due::add);
      owned.stream().filter(it -> !before.contains(it)).forEach(due::add);
    }
  }

  /** Takes, starts or gives up one shard. */
  private void advance(int number) {
    boolean isOwn = owned.contains(number);
    Claim claim = claims.get(number);
    if (claim != null && core.clock.now() >= claim.freeAt) {
      claims.remove(number);
      claim = null;
    }
    if (claim == null) {
      if (isOwn) {
        request(number);
      }
    } else if (claim.hold != null) {
      if (!isOwn) {
        claim.hold.stop(() -> new LockLost("the shard " + number + " has moved to another member"));
      }
    } else if (!isOwn) {
      core.cancel(claims.remove(number).ticket);
      core.hook.cancelled(claim.ticket);
    } else if (claim.ticket.answered.isDone()) {
      start(number, claim);
    }
  }

  private void request(int number) {
    var want = Want.exclusive(terms.group + "/shard-" + number, new byte[0]);
    Ticket ticket = core.enter(List.of(want), Role.SHARD, Clock.NEVER, terms.label);
    claims.put(number, new Claim(ticket));
    ticket.answered.thenRun(() -> announce(number));
  }

  private void start(int number, Claim claim) {
    Hold hold = claim.ticket.answered.join();
    if (hold == null) {
      throw core.hook.failed(claim.ticket);
    }
    try {
      Thread thread = terms.threads.newThread(() -> work(number, claim, hold));
      thread.setName(hold.ticket.wants.get(0).name());
      thread.start();
    } catch (OutOfMemoryError noThread) {
      String text = "cannot start the work of " + hold.ticket.names() + " yet: ";
      core.threads.warn("no_thread", text + noThread.getMessage());
      core.hook.granted(claim.ticket);
      hold.discard();
      claim.freeAt = core.clock.now() + Term.PAUSE;
    }
    claim.hold = hold;
  }

  private void work(int number, Claim claim, Hold hold) {
    core.hook.granted(claim.ticket);
    Term term = Term.serve(hold, task, new Shard(hold, number));
    if (term.end() == Term.End.FINAL && term.outcome().failure() != null) {
      failure.compareAndSet(null, term.outcome().failure());
    }
    claim.freeAt = core.clock.now() + (term.end() == Term.End.STOPPED ? 0 : Term.PAUSE);
    announce(number);
  }

  private void announce(int number) {
    due.add(number);
    changed.fire();
  }

  /**
   * Ends the rests that are over. Work that outlasts its lock keeps this member from its shard, so
   * it leaves the group meanwhile, and others take over. Returns when the next sweep is due.
   */
  private double sweep() {
    double now = core.clock.now();
    Set<Integer> rested = new HashSet<>();
    boolean hasHung = false;
    for (Map.Entry<Integer, Claim> entry : claims.entrySet()) {
      Claim claim = entry.getValue();
      if (now >= claim.freeAt) {
        rested.add(entry.getKey());
      } else if (claim.hold != null && Double.isInfinite(claim.freeAt)) {
        noteIfHung(entry.getKey(), claim, now);
        hasHung |= claim.isHung;
      }
    }
    if (hasHung) {
      membership.leave();
    } else {
      membership.join();
    }
    rested.forEach(this::advance);
    return now + SWEEP_INTERVAL;
  }

  private void noteIfHung(int number, Claim claim, double now) {
    boolean isOverdue =
        now >= claim.hold.stoppedAt() + Math.max(claim.hold.lease.grace, Term.PAUSE);
    if (!claim.isHung && isOverdue && owned.contains(number) && claim.hold.isLost()) {
      claim.isHung = true;
      String text = "the work of %s outlasts its lock: leaving the group until it returns";
      core.threads.warn("hung", text.formatted(claim.ticket.names()));
    }
  }

  private void stopAll() {
    membership.close();
    Supplier<HoldfastException> reason =
        core.holds.allowsRetry()
            ? () -> new LockLost("this process has left the group")
            : Holds::closed;
    for (Claim claim : claims.values()) {
      if (claim.hold == null) {
        core.cancel(claim.ticket);
      } else if (core.holds.allowsRetry() || !core.holds.hasJobInside(claim.hold)) {
        // During a drain, a job on the shard's thread may finish first.
        claim.hold.stop(reason);
      }
    }
    for (Claim claim : claims.values()) {
      if (claim.hold == null) {
        core.hook.cancelled(claim.ticket);
      }
      while (claim.hold != null) {
        CountDownLatch change = changed.next();
        if (claim.freeAt < Clock.NEVER) {
          break;
        }
        core.clock.awaitUninterruptibly(change, Clock.NEVER);
      }
    }
  }
}
