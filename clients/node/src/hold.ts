// One hold, as the application's thread sees it.

import { setMaxListeners } from "node:events";
import type { Bridge } from "./bridge.js";
import { type Clock, deferred } from "./clock.js";
import { LockLost } from "./errors.js";
import type { Lease } from "./lease.js";
import type { Ask, Grant, Parting, Terms } from "./messages.js";

/** What work gets while it holds a lock. */
export interface Guard {
  readonly name: string;
  /** The fencing token, which grows from each holder to the next. */
  readonly token: number;
  /** The lowest number, from 0, that no other holder of the lock had at the grant. */
  readonly slot: number;
  /** The token of the oldest holder at the grant. */
  readonly floor: number;
  /**
   * Aborts when the work must stop: at a loss, a cancellation or a close. Its `aborted` and
   * `throwIfAborted()` read the clock, so they are right even while the event loop is blocked.
   *
   * It also aborts when the work throws, and at `release()`. After work that has succeeded, no
   * listener is called, but those two checks fail, because the lock is released.
   */
  readonly signal: AbortSignal;
  /** Resolves when a client asks for the lock, which is noticed at a renewal. */
  readonly asked: Promise<Ask>;
  /** Reports to the watchdog that the work is not stuck. */
  progress(): void;
  /** Reads a key, if the lock is still held. */
  get(key: string): Promise<Buffer | undefined>;
  /** Writes a key, if the lock is still held. Rejects with `LockLost` or `OutcomeUnknown`. */
  put(key: string, value: string | Uint8Array): Promise<void>;
  /** Deletes a key, as `put` writes one. Returns whether it existed. */
  delete(key: string): Promise<boolean>;
}

/** A hold that its owner must release, best by `await using`. */
export interface Held extends Guard, AsyncDisposable {
  /** Call it when the work has ended. It rejects with `LockLost` if the lock was lost before. */
  release(): Promise<void>;
}

/** One term of a leader. */
export interface Term extends Guard {
  /** Changes the value that others see. */
  proclaim(value: string): Promise<void>;
}

/** One attempt of `once`. */
export interface Attempt extends Guard {
  readonly id: string;
  /** It counts from 1, over all callers. */
  readonly attempt: number;
  /**
   * Sets the text that is recorded if this attempt fails, instead of the error's type.
   * `holdfast runs` shows its first 256 bytes, and backups keep them.
   */
  setDetail(text: string): void;
}

export interface Parts {
  bridge: Pick<Bridge, "call" | "finish">;
  clock: Clock;
  /** Its name in the worker. */
  number: number;
  terms: Terms;
  grant: Grant;
  lease: Lease;
  /** Reports a loss, and returns its error. */
  onLoss(cause: string): LockLost;
}

export class Hold implements Held, Term, Attempt {
  readonly number: number;
  readonly name: string;
  readonly id: string;
  readonly token: number;
  readonly slot: number;
  readonly floor: number;
  readonly attempt: number;
  detail = "";
  readonly #stop = new AbortController();
  readonly signal = checking(this.#stop.signal, () => {
    this.check();
    return this.#hasSucceeded ? this.#releasedError() : undefined;
  });
  readonly #ask = deferred<Ask>();
  readonly asked = this.#ask.promise;
  readonly #left = deferred<void>();
  /** Resolves when the lock has been given up. */
  readonly left = this.#left.promise;
  readonly #parts: Parts;
  #loss?: LockLost;
  /** After work that has succeeded, checks fail, but the signal never fires. */
  #hasSucceeded = false;
  #released?: LockLost;
  #parting?: Parting;
  #hasEnded = false;
  #cancelTimer = () => {};

  constructor(parts: Parts) {
    this.#parts = parts;
    this.number = parts.number;
    this.name = parts.terms.name;
    this.id = parts.terms.once ?? "";
    this.token = parts.grant.token;
    this.slot = parts.grant.slot;
    this.floor = parts.grant.floor;
    this.attempt = parts.grant.attempt ?? 0;
    if (parts.grant.asked) this.noteAsk(parts.grant.asked);
    this.#watch();
  }

  get isWorking(): boolean {
    return !this.#hasEnded;
  }

  /** Whether a drain lets its work finish. Only a leader has a value. */
  get isJob(): boolean {
    return this.#parts.terms.value === undefined;
  }

  get isOnce(): boolean {
    return this.#parts.terms.once !== undefined;
  }

  /** Reads the clock, and stops the work if its time is over. */
  check(): void {
    const { clock, lease } = this.#parts;
    if (!this.#hasEnded && clock.now() >= lease.stopAt) this.lose(lease.cause);
  }

  lose(cause: string): void {
    if (this.#hasEnded || this.#loss) return;
    this.#loss = this.#parts.onLoss(cause);
    const lost = this.#parts.lease.ownCause;
    if (lost) this.#parting = { lost };
    this.stop(this.#loss);
  }

  /** Tells the work to stop, while the lock is kept. */
  stop(reason: unknown): void {
    if (!this.#hasSucceeded) this.#stop.abort(reason);
  }

  noteAsk(ask: Ask): void {
    this.#ask.resolve(ask);
  }

  /** Notes that the work has ended. Returns the loss, if the lock was lost before. */
  end({ hasReturned = false } = {}): LockLost | undefined {
    this.check();
    this.#hasEnded = true;
    this.#cancelTimer();
    // Listeners undo the work, or end the process.
    if (hasReturned && !this.signal.aborted) this.#hasSucceeded = true;
    else this.stop(this.#releasedError());
    return this.#loss;
  }

  /** Releases a hold that was stopped before the application has received it. */
  discard(): Promise<void> {
    this.end();
    this.#parting = this.isOnce ? { unused: true } : undefined;
    return this.release();
  }

  release = async (): Promise<void> => {
    const loss = this.#hasEnded ? undefined : this.end();
    await this.#parts.bridge.finish("release", this.number, this.#parting);
    this.#left.resolve();
    if (loss) throw loss;
  };

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  // These are properties, so that work can destructure its guard.

  progress = (): void => this.#parts.lease.progress(this.#parts.clock.now());

  setDetail = (text: string): void => {
    this.detail = String(text);
  };

  get = async (key: string): Promise<Buffer | undefined> =>
    bufferOf(await this.#parts.bridge.call("get", key, this.number));

  // The copy keeps the rest of a pooled buffer from being cloned.
  put = async (key: string, value: string | Uint8Array): Promise<void> =>
    this.#parts.bridge.call("put", key, new Uint8Array(Buffer.from(value)), this.number);

  delete = (key: string): Promise<boolean> => this.#parts.bridge.call("delete", key, this.number);

  proclaim = (value: string): Promise<void> =>
    this.#parts.bridge.call("proclaim", value, this.number);

  #releasedError(): LockLost {
    this.#released ??= new LockLost(`the lock ${this.name} is released`);
    return this.#released;
  }

  /** The timer needs nothing from the worker. It keeps the process alive until the work ends. */
  #watch(): void {
    const { clock, lease } = this.#parts;
    this.check();
    if (this.#hasEnded) return;
    this.#cancelTimer = clock.at(this.#loss ? Infinity : lease.stopAt, () => this.#watch());
  }
}

export function bufferOf(bytes: Uint8Array | undefined): Buffer | undefined {
  return bytes && Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength);
}

/** Makes `signal` call `check` before it reports its state. An error from that reads as an abort. */
function checking(signal: AbortSignal, check: () => Error | undefined): AbortSignal {
  setMaxListeners(0, signal);
  const own = (name: string) => Reflect.get(AbortSignal.prototype, name, signal);
  return Object.defineProperties(signal, {
    aborted: { get: () => check() !== undefined || own("aborted") },
    reason: { get: () => check() ?? own("reason") },
    throwIfAborted: {
      value: () => {
        if (signal.aborted) throw signal.reason;
      },
    },
  });
}
