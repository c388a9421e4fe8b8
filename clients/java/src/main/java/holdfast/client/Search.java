package holdfast.client;

import java.util.Arrays;
import java.util.OptionalInt;

/**
 * Decides when to try which address, with hedging and backoff. It does no I/O and reads no clock. A
 * search lasts until a request is served, so a member that connects and then refuses is a failure
 * of the same search.
 */
final class Search {
  /** Fewer addresses may be proxies, which can choose another member for each connection. */
  static final int MIN_DIRECT_ADDRESSES = 3;

  static final int MAX_ATTEMPTS = 8;

  /** A failover or an election usually takes less, and needs no warning. */
  private static final double MIN_OUTAGE = 5;

  private final int[] running;
  private final double[] dialedAt;
  private double redialInterval = Clock.NEVER;
  private int next;
  private int failures;
  private long attempts;
  private double beganAt;
  private double activeAt = Clock.LONG_AGO;
  private double hedgeAt = Clock.LONG_AGO;
  private double pausedUntil = Clock.LONG_AGO;

  Search(int addresses) {
    running = new int[addresses];
    dialedAt = new double[addresses];
  }

  /** Returns the address of the attempt that must begin now, if any. */
  OptionalInt begin(double now, double stopAt, Timing timing) {
    touch(now);
    // Silent attempts last longer than a hold. They continue, because they may only be slow.
    redialInterval = Double.isFinite(stopAt) ? timing.redialInterval() : Clock.NEVER;
    if (now < dueAt()) {
      return OptionalInt.empty();
    }
    while (hasRoom() && running[next] >= attemptsPerAddress()) {
      next = (next + 1) % running.length;
    }
    int address = next;
    next = (next + 1) % running.length;
    running[address]++;
    dialedAt[address] = now;
    attempts++;
    hedgeAt = now + Timing.hedgingDelay(stopAt - now, now - beganAt);
    return OptionalInt.of(address);
  }

  double dueAt() {
    double freeAt = hasRoom() ? Clock.LONG_AGO : dialedAt[next] + redialInterval;
    return Math.max(freeAt, Math.max(hedgeAt, pausedUntil));
  }

  /** The lane has returned to the first address, so the next search begins behind that. */
  void returned() {
    next = 1 % running.length;
  }

  /** Whether the search has tried each address, and has lasted so long that it must be reported. */
  boolean isOutage(double now) {
    touch(now);
    return attempts >= running.length && now - beganAt >= MIN_OUTAGE;
  }

  /** An attempt has ended in any way. */
  void ended(int address) {
    running[address]--;
  }

  /**
   * An attempt or a request has failed. The next attempt is due at once, or after the round's
   * pause.
   */
  void failed(double now, double stopAt, Timing timing, double jitter) {
    touch(now);
    hedgeAt = Clock.LONG_AGO;
    failures++;
    if (failures >= Arrays.stream(running).filter(it -> it == 0).count()) {
      failures = 0;
      pausedUntil = now + timing.backoff(stopAt - now, now - beganAt, jitter);
    }
  }

  void served() {
    activeAt = Clock.LONG_AGO;
    hedgeAt = Clock.LONG_AGO;
    pausedUntil = Clock.LONG_AGO;
  }

  /** Returns whether that has shortened the pause. */
  boolean endPauseBy(double time) {
    boolean isShorter = time < pausedUntil;
    pausedUntil = Math.min(pausedUntil, time);
    return isShorter;
  }

  /** A search that no caller has needed for long begins anew. */
  private void touch(double now) {
    if (now - activeAt > Timing.MAX_ANSWER) {
      beganAt = now;
      attempts = 0;
      failures = 0;
    }
    activeAt = now;
  }

  private boolean hasRoom() {
    return Arrays.stream(running).anyMatch(it -> it < attemptsPerAddress());
  }

  private int attemptsPerAddress() {
    return running.length < MIN_DIRECT_ADDRESSES ? MAX_ATTEMPTS / running.length : 1;
  }
}
