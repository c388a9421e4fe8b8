// One hold, as the application's thread sees it.

import { setMaxListeners } from "node:events";
import type { Bridge } from "./bridge.js";
import { type Clock, deferred } from "./clock.js";
import { LockLost } from "./errors.js";
import { encoded, Keys, type TransactOptions, type Value, type Values } from "./keys.js";
import { Lease } from "./lease.js";
import {
  type Ask,
  type Blocking,
  type Grant,
  type Parting,
  type Place,
  SHARED,
  type Terms,
} from "./messages.js";
import { expect } from "./settings.js";
import { claimOf } from "./terms.js";

/** What most work needs while it holds a lock. The client passes a `Holding`, which has more. */
export interface Guard {
  /** Of several locks, this is the first. So are `slot` and `floor`. */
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
  /** Resolves when a client asks for the lock. The holder decides. */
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

/** What work gets while it holds a lock. Its calls on keys take effect only while the lock is held. */
export interface Holding extends Guard {
  /** The slot, floor, weight and limit for each name. */
  readonly places: ReadonlyMap<string, Place>;
  /** As `Client.transact`, if the lock is still held. */
  transact(changes: Values, options?: TransactOptions): Promise<boolean>;
  /** As `Client.compareAndSwap`, if the lock is still held. */
  compareAndSwap(
    key: string,
    expected: Value | null | undefined,
    value: Value | null,
  ): Promise<boolean>;
  /** Changes the value that observers see. Only an exclusive holder can. */
  proclaim(value: Value): Promise<void>;
  /** Turns the lock into a read lock with the same token. Finish all writes before. */
  downgrade(name?: string): Promise<void>;
  /** Raises the limit or lowers the weight of a hold, which keeps its token. */
  relax(options: RelaxOptions): Promise<void>;
  /**
   * A release returns when the cluster has confirmed it, or in an outage after 3 s. After that, this
   * waits until others can find the lock free, or rejects with `Unavailable` after the timeout.
   */
  released(): Promise<void>;
}

export interface RelaxOptions {
  limit: number;
  /** Default 1. */
  weight?: number;
  /** Chooses one of several locks. By default it is the first. */
  name?: string;
}

/** The hold of one shard. */
export interface Shard extends Holding {
  /** It counts from 0. */
  readonly number: number;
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
  handle: number;
  terms: Terms;
  grant: Grant;
  /** Whether the client has closed, and has left nothing in the cluster. */
  hasLeftAll(): boolean;
  /** Reports a loss, and returns its error. */
  onLoss(cause: string): LockLost;
  onBlocking?(blocking: Blocking): void;
  /** It is called once, when the worker has the release. */
  onRelease?(loss?: LockLost): void;
}

export class Hold implements Held, Term, Attempt, Shard {
  readonly handle: number;
  /** Only a shard has one. */
  number = 0;
  places: ReadonlyMap<string, Place>;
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
  readonly #lease: Lease;
  readonly #keys: Keys;
  #releasing?: Promise<boolean | undefined>;
  #loss?: LockLost;
  /** After work that has succeeded, checks fail, but the signal never fires. */
  #hasSucceeded = false;
  #released?: LockLost;
  #parting?: Parting;
  #isStopped = false;
  #hasEnded = false;
  #cancelTimer = () => {};

  constructor(parts: Parts) {
    this.#parts = parts;
    this.#lease = new Lease(parts.grant.memory);
    this.#keys = new Keys(parts.bridge, parts.handle);
    this.handle = parts.handle;
    this.name = parts.terms.claims[0].name;
    this.id = parts.terms.once?.id ?? "";
    this.places = parts.grant.places;
    this.token = parts.grant.token;
    this.slot = this.places.get(this.name)?.slot ?? 0;
    this.floor = this.places.get(this.name)?.floor ?? 0;
    this.attempt = parts.grant.attempt ?? 0;
    if (parts.grant.asked) this.noteAsk(parts.grant.asked);
    this.#watch();
  }

  get isWorking(): boolean {
    return !this.#hasEnded;
  }

  /** Whether a drain lets its work finish. */
  get isJob(): boolean {
    return this.#parts.terms.role === "lock";
  }

  get isOnce(): boolean {
    return this.#parts.terms.once !== undefined;
  }

  /** Reads the clock, and stops the work if its time is over. */
  check(): void {
    const lease = this.#lease;
    if (!this.#hasEnded && this.#parts.clock.now() >= lease.stopAt) this.lose(lease.cause);
  }

  lose(cause: string): void {
    if (this.#hasEnded || this.#loss) return;
    this.#loss = this.#parts.onLoss(cause);
    const lost = this.#lease.ownCause;
    // After a close or a transfer, the work has not ended for this loss.
    if (lost && !this.#isStopped) this.#parting = { lost };
    this.stop(this.#loss);
  }

  /** Tells the work to stop, while the lock is kept. */
  stop(reason: unknown): void {
    this.#isStopped = true;
    if (!this.#hasSucceeded) this.#stop.abort(reason);
  }

  noteAsk(ask: Ask): void {
    this.#ask.resolve(ask);
  }

  noteBlocking(blocking: Blocking): void {
    this.#parts.onBlocking?.(blocking);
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
    if (!this.#releasing) {
      this.#releasing = this.#parts.bridge.finish("release", this.handle, this.#parting);
      this.#parts.onRelease?.(this.#loss);
    }
    await this.#releasing;
    this.#left.resolve();
    if (loss) throw loss;
  };

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  // These are properties, so that work can destructure its guard.

  progress = (): void => this.#lease.progress(this.#parts.clock.now());

  setDetail = (text: string): void => {
    this.detail = String(text);
  };

  get: Guard["get"] = (key) => this.#keys.get(key);

  put: Guard["put"] = (key, value) => this.#keys.put(key, value);

  delete: Guard["delete"] = (key) => this.#keys.delete(key);

  transact: Holding["transact"] = (changes, options) => this.#keys.transact(changes, options);

  compareAndSwap: Holding["compareAndSwap"] = (key, expected, value) =>
    this.#keys.compareAndSwap(key, expected, value);

  proclaim = async (value: Value): Promise<void> =>
    this.#parts.bridge.call("proclaim", encoded(value), this.handle);

  downgrade = (name?: string): Promise<void> => this.relax({ name, limit: SHARED });

  relax = async ({ name = this.name, ...share }: RelaxOptions): Promise<void> => {
    const { weight, limit } = claimOf({ name, ...share });
    const place = this.places.get(name);
    expect(place !== undefined, `this guard does not hold ${name}`);
    const present = `${name} has the weight ${place.weight} and the limit ${place.limit}`;
    const isWeaker = weight <= place.weight && limit >= place.limit;
    expect(isWeaker, `${present}: the weight can only fall, and the limit only rise`);
    this.places = new Map(this.places).set(name, { ...place, weight, limit });
    await this.#parts.bridge.call("relax", this.handle, { name, weight, limit });
  };

  released = async (): Promise<void> => {
    expect(this.#hasEnded, `the lock ${this.name} is not released yet: wait outside its work`);
    await this.left;
    if (await this.#releasing) return;
    await this.#parts.bridge.call("released", this.handle).catch((error) => {
      if (!this.#parts.hasLeftAll()) throw error;
    });
  };

  #releasedError(): LockLost {
    this.#released ??= new LockLost(`the lock ${this.name} is released`);
    return this.#released;
  }

  /** The timer needs nothing from the worker. It keeps the process alive until the work ends. */
  #watch(): void {
    this.check();
    if (this.#hasEnded) return;
    const time = this.#loss ? Infinity : this.#lease.stopAt;
    this.#cancelTimer = this.#parts.clock.at(time, () => this.#watch());
  }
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
