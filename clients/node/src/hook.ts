// Reports each wait and hold to the application's hook.
//
// The calls come from the caller's own chain of promises, so they have its async context. The worker
// renews meanwhile, however long they take.

import { performance } from "node:perf_hooks";
import { inspect } from "node:util";
import type { Clock } from "./clock.js";
import { Busy, type LockLost } from "./errors.js";
import { type Kind, kindOf, type Log, type Obstacle, type Terms } from "./messages.js";
import type { Signal } from "./stop.js";
import { labelOf } from "./terms.js";

const LOG_INTERVAL_MS = 60_000;

/** One phase of a request for a lock. Each call of `onLock` gets a new object. */
export interface LockEvent {
  /**
   * `requested` comes before the request is sent, and `waited` before its work begins or its call
   * rejects. After a grant, `held` comes when the release has begun.
   */
  readonly phase: "requested" | "waited" | "held";
  readonly names: readonly string[];
  readonly kind: Kind;
  /** It is empty without one. In `requested`, the hook can set it before it returns or awaits. */
  label: string;
  /** The wall-clock time of the request. */
  readonly requestedAt: Date;
  /** The durations so far. */
  readonly waitedMs: number;
  readonly heldMs: number;
  /** `waited` has one of the first four, and `held` one of the last two. */
  readonly outcome?: "granted" | "busy" | "cancelled" | "failed" | "released" | "lost";
  /** The fencing token, after a grant. */
  readonly token?: number;
  /** Why the wait has ended without the lock, or the `LockLost` of a hold. */
  readonly error?: unknown;
  /** What has kept the request waiting. After a grant, it is the holder that has done so longest. */
  readonly obstacle?: Obstacle;
}

export class Hook {
  #silentUntil = -Infinity;

  constructor(
    private readonly onLock: (event: LockEvent) => unknown,
    private readonly clock: Clock,
    private readonly log: Log,
  ) {}

  /** Returns the label that the request has after the call. It never throws. */
  call(event: LockEvent): string {
    const { phase, label } = event;
    try {
      const result = this.onLock.call(undefined, event);
      if (result) Promise.resolve(result).catch((error) => this.#noteFailure(phase, error));
      return phase === "requested" ? labelOf(event) : label;
    } catch (error) {
      this.#noteFailure(phase, error);
      return label;
    }
  }

  #noteFailure(phase: string, error: unknown): void {
    if (this.clock.now() < this.#silentUntil) return;
    this.#silentUntil = this.clock.now() + LOG_INTERVAL_MS;
    const cause = error instanceof Error ? error.message : inspect(error, { customInspect: false });
    const effect = "locks are not affected, and this is logged at most once a minute";
    this.log("hook", `the hook onLock has failed in the phase ${phase}: ${cause}; ${effect}`);
  }
}

/** The events of one request. Its creation reports the phase `requested`. */
export class Trail {
  /** Those of the request, with the label from the hook. */
  readonly terms: Terms;
  readonly #hook: Hook;
  readonly #began = performance.now();
  #latest: LockEvent;

  constructor(hook: Hook, terms: Terms) {
    this.#hook = hook;
    const event: LockEvent = {
      phase: "requested",
      names: Object.freeze(terms.claims.map((it) => it.name)),
      kind: kindOf(terms),
      label: terms.label,
      requestedAt: new Date(),
      waitedMs: 0,
      heldMs: 0,
    };
    this.terms = { ...terms, label: hook.call({ ...event }) };
    this.#latest = { ...event, label: this.terms.label };
  }

  granted(token: number, obstacle?: Obstacle): void {
    this.#report({ phase: "waited", outcome: "granted", waitedMs: this.#ageMs(), token, obstacle });
  }

  /** `signal` is the caller's. */
  failed(error: unknown, obstacle?: Obstacle, signal?: Signal): void {
    const isCancelled = signal?.aborted && error === signal.reason;
    const outcome = isCancelled ? "cancelled" : error instanceof Busy ? "busy" : "failed";
    this.#report({ phase: "waited", outcome, waitedMs: this.#ageMs(), error, obstacle });
  }

  /** It does nothing unless the latest event was a grant. */
  released(loss?: LockLost): void {
    const { outcome, waitedMs } = this.#latest;
    if (outcome !== "granted") return;
    const heldMs = this.#ageMs() - waitedMs;
    this.#report({ phase: "held", outcome: loss ? "lost" : "released", heldMs, error: loss });
  }

  #ageMs(): number {
    return performance.now() - this.#began;
  }

  #report(changes: Partial<LockEvent>): void {
    this.#latest = { ...this.#latest, ...changes };
    this.#hook.call({ ...this.#latest });
  }
}
