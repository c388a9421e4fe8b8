// The client, on the application's thread: it runs the work, and leaves all requests to the worker.

import { Bridge } from "./bridge.js";
import { systemClock as clock, isDoneBy, pauseUntil } from "./clock.js";
import { callSite, enclosingHolds, runUnder } from "./context.js";
import {
  Closed,
  HoldfastError,
  LockLost,
  messageOf,
  Refused,
  StillHeld,
  typeOf,
  Unavailable,
  Unrecorded,
} from "./errors.js";
import { type Attempt, bufferOf, type Guard, type Held, Hold, type Term } from "./hold.js";
import { Lease } from "./lease.js";
import { LongWait } from "./long-wait.js";
import type { Grant, Leader, Log, Notice, Outcome, Terms, Wish } from "./messages.js";
import { completed } from "./returned.js";
import { describeNumber } from "./secrets.js";
import {
  duration,
  expect,
  expectTime,
  type Options,
  resolveSettings,
  type Settings,
} from "./settings.js";
import { anyOf, onAbort, Stop } from "./stop.js";
import { escaped } from "./text.js";

export interface CallOptions {
  /** Ends the wait, or tells the work to stop. The call then rejects with its reason. */
  signal?: AbortSignal;
}

export interface LockOptions extends CallOptions {
  /** `shared` takes a read lock. */
  mode?: "exclusive" | "shared";
  /** Takes permits of a semaphore that has this many. */
  limit?: number;
  /** The number of those permits. Default 1. */
  weight?: number;
  /** Rejects with `Busy` after this time, so 0 is a try. By default the wait has no limit. */
  waitMs?: number;
}

export interface LeadOptions extends CallOptions {
  /** What others see of the leader, such as its address. */
  value?: string;
}

export interface OnceOptions extends CallOptions {
  /** All callers together make this many. Default 3. It can be `Infinity`. */
  attempts?: number;
  /** The call stops queueing after this time. By default it allows an hour for each attempt. */
  waitMs?: number;
  /** The record is removed this long after the last attempt, and the id can then run again. */
  retentionMs?: number;
  /** After a failure, the call keeps the lock this long, and queues again. */
  retryPauseMs?: number;
}

export interface CloseOptions {
  /**
   * Work that runs under `lock`, `acquire` or `once` gets this long to finish, and 0 stops it at
   * once. By default the close waits only for work of `once`, for up to 7 s.
   */
  drainMs?: number;
}

/** The work has succeeded, in this call if it `ran`, and that is recorded. */
export type Done<T> = { ran: true; attempt: number; value: T } | { ran: false; attempt: number };

type Work<G, T> = (guard: G) => T | PromiseLike<T>;
/** `isStopped`: the work was told to stop, or has lost its lock. */
type Ending<T> = { isStopped: boolean; loss?: LockLost } & ({ value: T } | { error: unknown });

type Wanted = Omit<Wish, "hold" | "memory">;

/** The application's side of one call. */
interface Origin {
  signal?: AbortSignal;
  /** The holds under which the call is made. */
  outer: Hold[];
  /** Only a call that is no standby has it, and warns of a long wait. */
  site?: () => string | undefined;
}

const DEFAULT_ATTEMPTS = 3;
const ASSUMED_WORK_MS = 3_600_000;
const ASSUMED_OUTAGE_MS = 60_000;
const MAX_DETAIL_CHARS = 256;
/** It leaves 3 of the 10 s of `docker stop` to stop the remaining work and to release its locks. */
const DEFAULT_DRAIN_MS = 7_000;
/** After the cluster has refused a candidate. */
const CAMPAIGN_PAUSE_MS = 1_000;

/** Connects to the cluster, and checks its release and credentials. A process needs one client. */
export function connect(options: Options = {}): Promise<Client> {
  return Client.connect(options);
}

export class Client implements AsyncDisposable {
  readonly #settings: Settings;
  readonly #log: Log;
  readonly #bridge: Bridge;
  readonly #holds = new Map<number, Hold>();
  /** One for each wait or hold. It resolves when that is over. */
  readonly #uses = new Set<Promise<unknown>>();
  /** The results of `once` that are neither recorded nor reported. */
  readonly #offers = new Map<Hold, Outcome>();
  readonly #longWaits = new Map<number, LongWait>();
  /** Aborts at the start of a close: waits fail, and leaders stop. */
  readonly #draining = new Stop();
  /** Aborts when the drain is over: all work stops. */
  readonly #closing = new Stop();
  #closed?: Promise<void>;
  #lastHold = 0;
  #trouble?: string;

  private constructor(options: Options) {
    this.#settings = resolveSettings(options, process.env);
    const { onEvent = warn } = options;
    // An exception of the listener must not interrupt the handling of a loss.
    this.#log = (event, text) => queueMicrotask(() => onEvent(event, escaped(text)));
    const onDeath = (error: HoldfastError) => {
      for (const hold of this.#holds.values()) hold.lose(error.message);
      this.#stopAll(error);
    };
    this.#bridge = new Bridge(this.#settings, (notice) => this.#receive(notice), onDeath);
  }

  static async connect(options: Options): Promise<Client> {
    const client = new Client(options);
    try {
      await client.#bridge.call("connect");
    } catch (error) {
      await client.#bridge.stop();
      throw error;
    }
    return client;
  }

  /**
   * Runs `work` under the lock `name`, keeps that until the work has ended, and returns its result.
   *
   * Rejects with `LockLost` if the lock was lost meanwhile, whatever the work has done.
   */
  lock<T>(name: string, work: Work<Guard, T>): Promise<T>;
  lock<T>(name: string, options: LockOptions, work: Work<Guard, T>): Promise<T>;
  async lock<T>(name: string, ...rest: Rest<LockOptions, Work<Guard, T>>): Promise<T> {
    const [options, work] = split(rest);
    const hold = await this.#take(name, options, callSite(Client.prototype.lock));
    const ending = await run(hold, work);
    await hold.release();
    return resultOf(hold, ending);
  }

  /** Takes the lock `name`. It is renewed, and keeps the process alive, until it is released. */
  async acquire(name: string, options: LockOptions = {}): Promise<Held> {
    return this.#take(name, options, callSite(Client.prototype.acquire));
  }

  /**
   * Campaigns for `name`, and runs `work` in each term. A loss or a request to release stops the
   * work, and the loop campaigns again when that has ended.
   *
   * It ends as work does that was not told to stop, at a cancellation or a close, and on bad
   * credentials, permissions or arguments.
   */
  lead<T>(name: string, work: Work<Term, T>): Promise<T>;
  lead<T>(name: string, options: LeadOptions, work: Work<Term, T>): Promise<T>;
  async lead<T>(name: string, ...rest: Rest<LeadOptions, Work<Term, T>>): Promise<T> {
    const [{ value = "", signal }, work] = split(rest);
    // A drain ends a campaign even inside a job.
    const origin = { signal, outer: [] };
    for (;;) {
      let hold: Hold;
      try {
        hold = await this.#hold({ name, value }, Infinity, origin);
      } catch (error) {
        // A term can be lost before it begins, if the event loop is blocked or an operator removes it.
        const passes = [LockLost, Refused, Unavailable].some((it) => error instanceof it);
        if (!passes || signal?.aborted) throw error;
        await this.#pause(clock.now() + CAMPAIGN_PAUSE_MS, origin);
        continue;
      }
      hold.asked.then(({ by }) => hold.stop(new LockLost(`${by} has asked for ${name}`)));
      const ending = await run(hold, work);
      await hold.release();
      if (!ending.isStopped) return resultOf(hold, ending);
    }
  }

  /**
   * Runs `work` under the lock `name`, unless it has succeeded for `id` before, in any process.
   *
   * Work that throws, or ends after it was told to stop, has failed. Rejects with the error of the
   * work, or with `Exhausted`, `Unrecorded`, `LockLost` or `Busy`. The call waits for each
   * promise, child process and worker that the work returns, also inside an array, a set, a map or a
   * plain object. Their failure is that of the work, as is the exit code of a returned `spawnSync`.
   * Work that returns only a generator or another lazy iterator fails with a `TypeError`.
   *
   * It waits for space in a full store: for the whole wait if `waitMs` or `retryPauseMs` is set, and
   * otherwise for a minute.
   */
  once<T>(name: string, id: string, work: Work<Attempt, T>): Promise<Done<T>>;
  once<T>(name: string, id: string, options: OnceOptions, work: Work<Attempt, T>): Promise<Done<T>>;
  async once<T>(
    name: string,
    id: string,
    ...rest: Rest<OnceOptions, Work<Attempt, T>>
  ): Promise<Done<T>> {
    const [options, work] = split(rest);
    const { attempts = DEFAULT_ATTEMPTS, signal } = options;
    const terms = onceTermsOf(name, id, attempts, options.retentionMs);
    const pauseMs = duration("retryPauseMs", options.retryPauseMs) ?? 0;
    const { ttlMs } = this.#settings;
    const expected = attempts === Infinity ? DEFAULT_ATTEMPTS : attempts;
    const usualWaitMs = expected * (ASSUMED_WORK_MS + 2 * ttlMs + pauseMs) + ASSUMED_OUTAGE_MS;
    const { waitMs = usualWaitMs } = options;
    const offerMs = Math.max(waitMs, ttlMs + ASSUMED_OUTAGE_MS);
    const endAt = clock.now() + waitMs;
    const isPatient = options.waitMs !== undefined || pauseMs > 0;
    const fullStoreMs = isPatient ? Infinity : ASSUMED_OUTAGE_MS;
    const enter = (leftMs: number, origin: Origin) =>
      this.#enter({ terms, waitMs: leftMs, fullStoreMs }, origin);
    // A drain ends the retries even inside a job.
    const retry = { signal, outer: [] };

    let turn = await enter(waitMs, { signal, outer: enclosingHolds() });
    while (turn instanceof Hold) {
      const hold = turn;
      const ending = await run(hold, async (attempt) => completed(await work(attempt)));
      const hasFailed = "error" in ending;
      const mayRetry = !ending.isStopped && this.#admits(retry) && hold.attempt < attempts;
      const keeps = hasFailed && pauseMs > 0 && mayRetry;
      let retries = false;
      try {
        if (!ending.loss) retries = (await this.#record(hold, ending, keeps, offerMs)) && keeps;
        if (retries) await this.#pause(Math.min(clock.now() + pauseMs, endAt), retry);
      } finally {
        await hold.release();
      }
      if (!hasFailed || !retries || clock.now() >= endAt) {
        return { ran: true, attempt: hold.attempt, value: resultOf(hold, ending) };
      }
      turn = await enter(Math.max(endAt - clock.now(), 0), retry).catch((error) => {
        // Callers take the error of a wait to mean that no work has run.
        throw error instanceof HoldfastError && !(error instanceof Closed) ? ending.error : error;
      });
    }
    return { ran: false, attempt: turn.done };
  }

  /** The present leader of the election `name`. */
  async leader(name: string): Promise<Leader | undefined> {
    this.#closing.throwIfAborted();
    return this.#bridge.call("leader", name);
  }

  /** Reads a key, linearizably. */
  async get(key: string): Promise<Buffer | undefined> {
    this.#closing.throwIfAborted();
    return bufferOf(await this.#bridge.call("get", key));
  }

  /** As `close()`, but all running jobs have `drainMs` to finish. */
  close(options: CloseOptions): Promise<void>;
  // TypeScript gives `close.bind(client)` the last signature, which must suit any listener.
  /**
   * Lets running work of `once` finish for up to 7 s, tells all work to stop, and returns when all
   * locks are released. Waits fail and leaders stop at once, and only running jobs can take further
   * locks.
   *
   * Rejects with `StillHeld` if work outlasts the grace and the timeout. The client then keeps
   * renewing, and closes when the work has ended. Rejects with `Unavailable` if a lock is left to
   * its TTL.
   */
  close(): Promise<void>;
  async close(options?: CloseOptions): Promise<void> {
    const drainMs = options?.drainMs ?? DEFAULT_DRAIN_MS;
    expectTime("drainMs", drainMs);
    const isAwaited = (hold: Hold) => hold.isOnce || options?.drainMs !== undefined;
    if (drainMs > 0 && [...this.#holds.values()].some(isAwaited)) {
      await this.#drain(clock.now() + drainMs, isAwaited);
    }
    const { ttlMs, graceMs = ttlMs / 5, timeoutMs } = this.#settings;
    const endAt = clock.now() + graceMs + timeoutMs;
    this.#closed ??= this.#shutDown(graceMs + timeoutMs);
    const isIdle = await isDoneBy(clock, endAt, Promise.all(this.#uses));
    // Waits that still leave their queues have a limit of their own.
    if (isIdle || this.#holds.size === 0) return this.#closed;
    // No caller is left to receive the failure.
    this.#closed.catch((error) => this.#log("unreleased", messageOf(error)));
    // The process may end before the worker gives these results up.
    for (const [hold, outcome] of this.#offers) {
      this.#reportUnrecorded(hold, outcome, "the close has waited in vain");
    }
    const names = [...this.#holds.values()].filter((it) => it.isWorking).map((it) => it.name);
    if (names.length === 0) throw new Unavailable("no member has confirmed the end of all work");
    throw new StillHeld(`work still holds ${names.join(", ")}; the client closes when it ends`);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Returns when no awaited work is left, at `endAt`, or when another call has closed the client. */
  async #drain(endAt: number, isAwaited: (hold: Hold) => boolean): Promise<void> {
    this.#draining.abort(new Closed("the client is closed"));
    const idle = new Stop();
    const [over, forget] = anyOf(idle, this.#closing);
    void this.#released(isAwaited).then(() => idle.abort());
    await pauseUntil(clock, endAt, over);
    forget();
  }

  /** Work can take further locks meanwhile. */
  async #released(isAwaited: (hold: Hold) => boolean): Promise<void> {
    for (const hold of this.#holds.values()) if (isAwaited(hold)) await hold.left;
  }

  #stopAll(reason: HoldfastError): void {
    this.#draining.abort(reason);
    this.#closing.abort(reason);
  }

  async #shutDown(patienceMs: number): Promise<void> {
    const isAlive = !this.#closing.aborted;
    // First, or a member would grant the locks that become free to this client's own waiters.
    const begun = this.#bridge.finish("beginClose", patienceMs);
    this.#stopAll(new Closed("the client is closed"));
    try {
      await Promise.all([begun, ...this.#uses]);
      if (isAlive) await this.#bridge.call("drain", this.#settings.timeoutMs);
    } finally {
      await this.#bridge.stop();
    }
  }

  #take(name: string, options: LockOptions, site: Origin["site"]): Promise<Hold> {
    const { signal, waitMs = Infinity } = options;
    return this.#hold(termsOf(name, options), waitMs, { signal, outer: enclosingHolds(), site });
  }

  async #hold(terms: Terms, waitMs: number, origin: Origin): Promise<Hold> {
    // Only `once` has another result.
    return (await this.#enter({ terms, waitMs }, origin)) as Hold;
  }

  /** During a drain, only the calls of a running job may wait. */
  #admits({ outer }: Origin): boolean {
    const isOwn = (hold: Hold) => this.#holds.get(hold.number) === hold;
    const isInJob = outer.some((it) => it.isJob && it.isWorking && isOwn(it));
    return !(isInJob ? this.#closing : this.#draining).aborted;
  }

  /** Returns the signal that ends a wait or pause, and a function that frees it. */
  #endOfWait(origin: Origin): [Stop, () => void] {
    const refusal = new Stop();
    const draining = this.#draining;
    const forgetDrain = onAbort(draining, () => {
      if (!this.#admits(origin)) refusal.abort(draining.reason);
    });
    const [stop, forgetStop] = anyOf(origin.signal, this.#closing, refusal);
    function forget(): void {
      forgetDrain();
      forgetStop();
    }
    return [stop, forget];
  }

  async #enter(wanted: Wanted, origin: Origin): Promise<Hold | { done: number }> {
    expectTime("waitMs", wanted.waitMs);
    for (const text of [wanted.terms.name, wanted.terms.once ?? ""]) expectIdentifying(`${text}`);
    const [stop, forget] = this.#endOfWait(origin);
    const entered = this.#wait(wanted, origin, stop).finally(forget);
    const left = entered.then((it) => (it instanceof Hold ? it.left : undefined));
    const use: Promise<unknown> = Promise.allSettled([left]).then(() => this.#uses.delete(use));
    this.#uses.add(use);
    return entered;
  }

  async #wait(wanted: Wanted, origin: Origin, stop: Stop): Promise<Hold | { done: number }> {
    stop.throwIfAborted();
    const number = ++this.#lastHold;
    const lease = new Lease();
    const answer = await this.#ask({ ...wanted, hold: number, memory: lease.memory }, origin, stop);
    if ("done" in answer) return answer;

    const { terms } = wanted;
    const onLoss = (cause: string) => this.#reportLoss(terms.name, cause);
    const parts = { bridge: this.#bridge, clock, number, terms, grant: answer, lease, onLoss };
    const hold = new Hold(parts);
    this.#holds.set(number, hold);
    const [end, forget] = anyOf(origin.signal, hold.isJob ? this.#closing : this.#draining);
    hold.left.then(() => {
      forget();
      this.#holds.delete(number);
    });
    onAbort(end, () => hold.stop(end.reason));
    if (stop.aborted) hold.stop(stop.reason);
    if (!hold.signal.aborted) return hold;
    await hold.discard();
    throw hold.signal.reason;
  }

  async #ask(wish: Wish, origin: Origin, stop: Stop): Promise<Grant | { done: number }> {
    const asking = this.#bridge.call("acquire", wish);
    const forget = onAbort(stop, () => this.#bridge.finish("cancel", wish.hold));
    const { outer, site } = origin;
    if (site) this.#longWaits.set(wish.hold, new LongWait(clock, this.#log, wish, outer, site));
    try {
      return await asking;
    } catch (error) {
      throw stop.aborted ? stop.reason : error;
    } finally {
      forget();
      this.#longWaits.get(wish.hold)?.end();
      this.#longWaits.delete(wish.hold);
    }
  }

  /** Returns whether the result is recorded. Only an unrecorded success is an error of its own. */
  async #record<T>(
    hold: Hold,
    ending: Ending<T>,
    keeps: boolean,
    offerMs: number,
  ): Promise<boolean> {
    const outcome: Outcome = { result: "succeeded" };
    const hasFailed = "error" in ending || ending.isStopped;
    if (hasFailed) {
      const cause = "error" in ending ? ending.error : hold.signal.reason;
      outcome.result = "failed";
      // An error's text can have a password, so only the caller gets that.
      outcome.detail = (hold.detail || typeOf(cause))
        .slice(0, MAX_DETAIL_CHARS)
        .replace(/\p{Cs}/gu, "");
    }
    if (keeps) outcome.keep_lock = true;
    this.#offers.set(hold, outcome);
    try {
      await this.#bridge.call("record", hold.number, outcome, offerMs);
      return true;
    } catch (error) {
      const text = this.#reportUnrecorded(hold, outcome, messageOf(error));
      if (hasFailed) return false;
      throw new Unrecorded(text, { cause: error });
    } finally {
      this.#offers.delete(hold);
    }
  }

  /** Returns the text, and logs it once for each result. */
  #reportUnrecorded(hold: Hold, { result }: Outcome, cause: string): string {
    const text =
      `the work has ${result}, but ${hold.name}.once/${hold.id} may not show that, ` +
      `so another caller may repeat it: ${cause}`;
    if (this.#offers.delete(hold)) this.#log("unrecorded", text);
    return text;
  }

  /** A cancellation or a close ends it early, and then fails the next wait. */
  async #pause(until: number, origin: Origin): Promise<void> {
    const [stop, forget] = this.#endOfWait(origin);
    await pauseUntil(clock, until, stop);
    forget();
  }

  #reportLoss(name: string, cause: string): LockLost {
    const text = `lost the lock ${name}: ${cause}${this.#trouble ? ` (${this.#trouble})` : ""}`;
    this.#log("lost", text);
    return new LockLost(text);
  }

  #receive(notice: Notice): void {
    if (notice.kind === "event") this.#log(notice.event, notice.text);
    else if (notice.kind === "trouble") this.#trouble = notice.text;
    else if (notice.kind === "busy") this.#longWaits.get(notice.hold)?.noteHolder(notice.holder);
    else if (notice.kind === "ended") this.#holds.get(notice.hold)?.check();
    else this.#holds.get(notice.hold)?.noteAsk(notice.ask);
  }
}

type Rest<O, W> = [work: W] | [options: O, work: W];

function split<O extends object, W>(rest: Rest<O, W>): [Partial<O>, W] {
  const [options, work] = rest.length === 1 ? [{}, rest[0]] : rest;
  // A generator would return before its work has begun.
  const isWork = typeof work === "function" && !/Generator/.test(work.constructor.name);
  expect(isWork, "the work must be a function, and no generator");
  return [options, work];
}

/** Refuses a name or id that all invoices would share, so that `once` would skip all but the first. */
function expectIdentifying(text: string): void {
  const cure = "use a field of the object, or await the promise";
  expect(!/\[object [A-Z]\w*\]/.test(text), `${text} identifies no object: ${cure}`);
  // Inside a part these can be ordinary words, and a program can mean `null`.
  const missing = /(?:^|[/:])(undefined|NaN|Invalid Date)(?:$|[/:])/.exec(text)?.[1];
  expect(!missing, `${text} has ${missing} in place of a value: check the variable that it shows`);
}

function termsOf(name: string, { mode = "exclusive", limit, weight }: LockOptions): Terms {
  expect(mode === "exclusive" || mode === "shared", "mode must be exclusive or shared");
  // JSON would make null of other numbers, and so an exclusive lock of a semaphore.
  const isWhole = [limit, weight].every((it) => it === undefined || Number.isInteger(it));
  expect(isWhole, "limit and weight must be whole numbers");
  return { name, shared: mode === "shared" || undefined, limit, weight };
}

function onceTermsOf(name: string, id: string, attempts: number, retention?: number): Terms {
  // Without an id, the member would grant a plain lock.
  expect(typeof id === "string", "the id must be a string");
  const isCount = attempts === Infinity || (Number.isInteger(attempts) && attempts >= 1);
  const rule = "attempts must be a whole number from 1, or Infinity";
  expect(isCount, `${rule}, not ${describeNumber(attempts)}`);
  const retentionMs = duration("retentionMs", retention);
  return {
    name,
    once: id,
    attempts: attempts === Infinity ? "unlimited" : attempts,
    retention_seconds: retentionMs && Math.ceil(retentionMs / 1000),
  };
}

async function run<T>(hold: Hold, work: Work<Hold, T>): Promise<Ending<T>> {
  let ending: { value: T } | { error: unknown };
  try {
    ending = { value: await runUnder(hold, () => work(hold)) };
  } catch (error) {
    ending = { error };
  }
  const isStopped = hold.signal.aborted;
  const loss = hold.end({ hasReturned: "value" in ending });
  return { ...ending, isStopped: isStopped || loss !== undefined, loss };
}

/** Work that returns after it was told to stop may have given up half way, so it has failed. */
function resultOf<T>(hold: Hold, ending: Ending<T>): T {
  const { loss } = ending;
  if (!("error" in ending)) {
    if (ending.isStopped) throw loss ?? hold.signal.reason;
    return ending.value;
  }
  if (!loss || ending.error instanceof LockLost) throw ending.error;
  throw new LockLost(loss.message, { cause: ending.error });
}

function warn(event: string, text: string): void {
  process.emitWarning(text, { type: "HoldfastWarning", code: event });
}
