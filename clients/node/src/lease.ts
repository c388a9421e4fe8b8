// The times of one hold, in memory that the application's thread shares with the worker. So each
// can read them while the other is blocked.

import type { Parting } from "./messages.js";

const STOP_AT = 0;
const PROGRESS_AT = 1;
const CAUSE = 2;
const CELLS = 3;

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

  constructor(readonly memory = new SharedArrayBuffer(CELLS * BigInt64Array.BYTES_PER_ELEMENT)) {
    this.#cells = new BigInt64Array(memory);
  }

  /** When the work must stop. */
  get stopAt(): number {
    return this.#load(STOP_AT);
  }

  /** Whether `end` was called. Otherwise only the clock ends it. */
  get isEnded(): boolean {
    return this.#load(CAUSE) !== Cause.Late;
  }

  get progressAt(): number {
    return this.#load(PROGRESS_AT);
  }

  /** Why it has ended, once `stopAt` has passed. */
  get cause(): string {
    return CAUSES[this.#load(CAUSE) as Cause];
  }

  /** The members' word for that cause, unless the cluster itself has ended the hold. */
  get ownCause(): Parting["lost"] {
    if (!this.isEnded) return "unconfirmed";
    return this.#load(CAUSE) === Cause.Watchdog ? "watchdog" : undefined;
  }

  begin(now: number, stopAt: number): void {
    this.progress(now);
    this.#store(STOP_AT, stopAt);
  }

  extend(now: number, stopAt: number): void {
    if (now < this.stopAt && stopAt > this.stopAt) this.#store(STOP_AT, stopAt);
  }

  progress(now: number): void {
    this.#store(PROGRESS_AT, now);
  }

  end(cause: Cause): void {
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
