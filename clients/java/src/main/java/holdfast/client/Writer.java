package holdfast.client;

import holdfast.client.HoldfastException.OutcomeUnknown;
import holdfast.client.HoldfastException.Unavailable;
import holdfast.client.Request.Route;
import java.util.BitSet;
import java.util.Map;
import java.util.concurrent.Semaphore;

/**
 * Numbers the writes, so that the cluster applies each at most once however often it is sent, and
 * none after a later one of its caller. keys.proto describes the protocol.
 */
final class Writer {
  /** The cluster remembers one write for each. Further callers wait. */
  private static final int MAX_SLOTS = 256;

  /** After a refusal of the lease, writes go without a number for this long. */
  private static final double PAUSE_AFTER_REFUSAL = 5;

  /** A close does not wait longer for the revocation. */
  private static final double MAX_REVOCATION = 5;

  private final Calls calls;
  private final Clock clock;
  private final Semaphore room = new Semaphore(MAX_SLOTS, true);
  private final Semaphore opening = new Semaphore(1, true);
  private final BitSet slots = new BitSet();
  private long lastNumber;
  private long abandoned;
  private volatile long lease;
  private volatile double renewAt = Clock.LONG_AGO;
  private volatile double expiresAt = Clock.LONG_AGO;
  private volatile boolean isClosed;

  private record Numbered(long lease, long number, int slot, long abandoned) {
    Request addTo(Request request) {
      return request.with("holdfast-write", lease + "." + number + "." + slot + "." + abandoned);
    }
  }

  Writer(Calls calls) {
    this.calls = calls;
    clock = calls.cluster.context.clock();
  }

  /**
   * Returns the final answer, which may be an error. The check throws if nothing more must be sent.
   *
   * @throws OutcomeUnknown if it ends in any other way after an attempt that may have been applied
   */
  Answer write(Request request, double deadline, Runnable check) throws InterruptedException {
    if (!clock.acquire(room, deadline, check)) {
      throw new Unavailable("the client's other writes have left no room for this one in time");
    }
    try {
      while (true) {
        long present = open(deadline, check);
        Answer answer = attempt(request, present, deadline, check);
        if (answer != null) {
          return answer;
        }
      }
    } finally {
      room.release();
    }
  }

  /** Revokes the lease. After a failure, that expires. */
  void close() throws InterruptedException {
    isClosed = true;
    if (lease != 0) {
      try {
        var request = new Request(Route.REVOKE, Map.of("ID", Long.toString(lease)));
        calls.make(request, clock.now() + MAX_REVOCATION, () -> {});
      } catch (HoldfastException failure) {
        // It holds nothing but the answers to this client's writes.
      }
    }
  }

  /** Returns null if the write must start anew. The lease 0 gives it no number. */
  private Answer attempt(Request request, long present, double deadline, Runnable check)
      throws InterruptedException {
    Numbered write = begin(present);
    var call = new Call(calls, present != 0, deadline, check);
    boolean isSettled = false;
    try {
      Answer answer =
          present == 0
              ? call.make(request)
              : call.make(write.addTo(request), () -> open(deadline, check));
      boolean isForgotten = answer.is("WRITE_FORGOTTEN");
      if (isForgotten) {
        renewAt = Clock.LONG_AGO;
        expiresAt = Clock.LONG_AGO;
      }
      boolean isOvertaken = answer.is("WRITE_OVERTAKEN");
      isSettled = isOvertaken || !isForgotten && answer.isFinal();
      if (!isSettled && call.isInDoubt()) {
        throw answer.toException();
      }
      return isOvertaken || isForgotten ? null : answer;
    } catch (HoldfastException failure) {
      throw call.isInDoubt() ? unknown(failure) : failure;
    } finally {
      end(write, !isSettled && call.isInDoubt());
    }
  }

  private static OutcomeUnknown unknown(HoldfastException cause) {
    var unknown = new OutcomeUnknown("the write may or may not take effect: " + cause.getMessage());
    unknown.initCause(cause);
    return unknown;
  }

  private synchronized Numbered begin(long present) {
    int slot = slots.nextClearBit(0);
    slots.set(slot);
    lastNumber++;
    return new Numbered(present, lastNumber, slot, abandoned);
  }

  private synchronized void end(Numbered write, boolean isAbandoned) {
    slots.clear(write.slot);
    if (isAbandoned) {
      abandoned = Math.max(abandoned, write.number);
    }
  }

  /** Returns the lease, or 0 if the cluster refuses one. All writes share the call for it. */
  private long open(double deadline, Runnable check) throws InterruptedException {
    if (isClosed) {
      throw Holds.closed();
    } else if (clock.now() >= renewAt) {
      if (!clock.acquire(opening, deadline, check)) {
        throw new Unavailable("no member has served the call in time: " + calls.cluster.trouble);
      }
      try {
        renewIfDue(deadline, check);
      } finally {
        opening.release();
      }
    }
    return clock.now() < expiresAt ? lease : 0;
  }

  private void renewIfDue(double deadline, Runnable check) throws InterruptedException {
    double sentAt = clock.now();
    if (sentAt < renewAt) {
      return;
    }
    var request = new Request(Route.OPEN_WRITER, Map.of("lease", Long.toString(lease)));
    Answer answer = calls.make(request, deadline, check);
    if (answer.status() == 200) {
      double ttl = answer.json().number("ttl_seconds");
      lease = answer.json().integer("lease");
      // An answer that was long on its way still shows that members recognize repetitions.
      expiresAt = clock.now() + ttl;
      renewAt = sentAt + ttl / 2;
    } else if (answer.isForbidden()) {
      throw answer.toException();
    } else {
      renewAt = clock.now() + PAUSE_AFTER_REFUSAL;
    }
  }
}
