// The times of one hold, in memory that the application's thread shares with the worker. So each
// can read them while the other is blocked.

import type { Parting } from "./messages.js";

const STOP_AT = 0;
const PROGRESS_AT = 1;
const CAUSE = 2;
const REASON_BYTES = 3;
const WATCHDOG_MS = 4;
const CELLS = 5;
const CELL_BYTES = CELLS * BigInt64Array.BYTES_PER_ELEMENT;
/** A longer reason of the cluster is cut. */
const MAX_REASON_BYTES = 1024;

const CAUSES = [
  "no renewal was confirmed in time",
  "it has expired, or was taken away",
  "the cluster has been replaced",
  "its work has reported no progress to the watchdog",
] as const;

export enum Cause {
  Late,
  Gone,
  Replaced,
  Watchdog,
}

/** Invariant: a lease that has ended never becomes valid again. */
export class Lease {
  readonly #cells: BigInt64Array;

  constructor(readonly memory = new SharedArrayBuffer(CELL_BYTES + MAX_REASON_BYTES)) {
    this.#cells = new BigInt64Array(memory, 0, CELLS);
  }

  /** When the work must stop. */
  get stopAt(): number {
    return Math.min(this.#load(STOP_AT), this.stuckAt);
  }

  /** Whether `end` was called. Otherwise only the clock ends it. */
  get isEnded(): boolean {
    return this.#load(CAUSE) !== Cause.Late;
  }

  /** When the watchdog ends it, unless its work reports progress before. */
  get stuckAt(): number {
    return this.#load(PROGRESS_AT) + (this.#load(WATCHDOG_MS) || Infinity);
  }

  /** Why it has ended, once `stopAt` has passed. */
  get cause(): string {
    const cause = CAUSES[this.#cause];
    const reason = Buffer.from(this.memory, CELL_BYTES, this.#load(REASON_BYTES)).toString();
    return reason ? `${cause}: ${reason}` : cause;
  }

  /** The members' word for that cause, unless the cluster itself has ended the hold. */
  get ownCause(): Parting["lost"] {
    if (this.#cause === Cause.Late) return "unconfirmed";
    return this.#cause === Cause.Watchdog ? "watchdog" : undefined;
  }

  get #cause(): Cause {
    if (this.isEnded) return this.#load(CAUSE);
    return this.stuckAt < this.#load(STOP_AT) ? Cause.Watchdog : Cause.Late;
  }

  begin(stopAt: number): void {
    this.#store(STOP_AT, stopAt);
  }

  /** Starts the watchdog, or with `Infinity` stops it. */
  watch(now: number, watchdogMs: number): void {
    this.#store(PROGRESS_AT, now);
    this.#store(WATCHDOG_MS, watchdogMs < Infinity ? Math.ceil(watchdogMs) : 0);
  }

  extend(now: number, stopAt: number): void {
    if (now < this.stopAt && stopAt > this.#load(STOP_AT)) this.#store(STOP_AT, stopAt);
  }

  progress(now: number): void {
    if (now < this.stuckAt) this.#store(PROGRESS_AT, now);
  }

  /** The first cause stays. `reason` is the cluster's, such as an operator's words. */
  end(cause: Cause, reason = ""): void {
    if (this.isEnded) return;
    this.#store(REASON_BYTES, Buffer.from(this.memory, CELL_BYTES).write(reason));
    this.#store(CAUSE, cause);
    this.#store(STOP_AT, 0);
  }

  #load(cell: number): number {
    return Number(Atomics.load(this.#cells, cell));
  }

  #store(cell: number, value: number): void {
    Atomics.store(this.#cells, cell, BigInt(Math.floor(value)));
  }
}
