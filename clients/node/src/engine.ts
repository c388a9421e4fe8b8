// The state of a client on the application's thread: its waits and holds, and how it closes. It leaves
// all requests to the worker.

import { Bridge } from "./bridge.js";
import { systemClock as clock, isDoneBy, pauseUntil } from "./clock.js";
import {
  Closed,
  type HoldfastError,
  LockLost,
  messageOf,
  StillHeld,
  Unavailable,
} from "./errors.js";
import { Hold } from "./hold.js";
import { Hook, Trail } from "./hook.js";
import { describeBlocking, refuseReentry, warnOfLongWait } from "./long-wait.js";
import type {
  Ask,
  Grant,
  Log,
  Notice,
  Obstacle,
  Outcome,
  SessionState,
  Skip,
  Status,
  Wish,
} from "./messages.js";
import type { CloseOptions } from "./options.js";
import { admit, registry } from "./redirect.js";
import { expectTime, graceOf, type Options, resolveSettings, type Settings } from "./settings.js";
import { anyOf, onAbort, type Signal, Stop } from "./stop.js";
import { escaped, labelled } from "./text.js";

export type Wanted = Omit<Wish, "hold">;

/** The application's side of one call. */
export interface Origin {
  signal?: Signal;
  /** The holds under which the call is made. */
  outer: Hold[];
  /** The application has chosen no limit, so a wait for its own lock would hang. */
  mayHang?: boolean;
  /** Only a call that is no standby has it, and warns of a long wait and of blocking others. */
  site?: () => string | undefined;
}

/** What the worker has reported of a running wait. */
interface Wait {
  /** A request to release may arrive just before the grant. */
  asked?: Ask;
  obstacle?: Obstacle;
}

/** It leaves 3 of the 10 s of `docker stop` to stop the remaining work and to release its locks. */
const DEFAULT_DRAIN_MS = 7_000;

export class Engine {
  settings: Settings;
  readonly log: Log;
  readonly bridge: Bridge;
  /** Aborts at the start of a close: waits fail, and leaders, shards and groups stop. */
  readonly draining = new Stop();
  /** Aborts when the drain is over: all work stops, and so do watches. */
  readonly closing = new Stop();
  /** The results of `once` that are neither recorded nor reported. */
  readonly offers = new Map<Hold, Outcome>();
  readonly #holds = new Map<number, Hold>();
  readonly #waits = new Map<number, Wait>();
  readonly #hook?: Hook;
  /** One for each wait, hold or membership. It resolves when that is over. */
  readonly #uses = new Set<Promise<unknown>>();
  #options: Options;
  /** Later settings use the variables that the first ones did. */
  readonly #variables = { ...process.env };
  #session: SessionState;
  #closed?: Promise<void>;
  #hasLeftAll = false;
  #lastNumber = 0;

  constructor(options: Options) {
    this.#options = options;
    this.settings = admit(this, resolveSettings(options, this.#variables));
    const { endpoints, ttlMs } = this.settings;
    const trouble = "no member has responded yet";
    this.#session = { endpoint: endpoints[0] as string, trouble, ttlMs, usableUntil: 0 };
    const { onEvent = warn, onLock } = options;
    // An exception of the listener must not interrupt the handling of a loss.
    this.log = (event, text) => queueMicrotask(() => onEvent(event, escaped(text)));
    this.#hook = onLock && new Hook(onLock, clock, this.log);
    const onDeath = (error: HoldfastError) => {
      for (const hold of this.#holds.values()) hold.lose(error.message);
      this.#stopAll(error);
    };
    this.bridge = new Bridge(this.settings, (notice) => this.#receive(notice), onDeath);
  }

  /** The granted TTL, or else the expected one. */
  get ttlMs(): number {
    return this.#session.ttlMs;
  }

  /** Names a wait, a membership or a subscription in the worker. */
  nextNumber(): number {
    return ++this.#lastNumber;
  }

  status(): Status {
    const { endpoint, cluster, usableUntil } = this.#session;
    let { trouble } = this.#session;
    if (this.draining.aborted) trouble = messageOf(this.draining.reason);
    else if (trouble) void this.bridge.finish("keep");
    else if (clock.now() >= usableUntil) trouble = "no member has confirmed the session in time";
    return { connected: trouble === undefined, endpoint, cluster, trouble };
  }

  async configure(changes: Options): Promise<void> {
    this.closing.throwIfAborted();
    const options = { ...this.#options, ...changes };
    const settings = resolveSettings(options, this.#variables);
    // The order of the endpoints is random, and names the preferred member.
    if (!changes.endpoints) settings.endpoints = this.settings.endpoints;
    // The working directory may have changed since the password file was named.
    if (!changes.user) settings.login = this.settings.login;
    [this.#options, this.settings] = [options, admit(this, settings)];
    await this.bridge.call("configure", this.settings);
  }

  /** A close waits for `use`, which has a limit of its own once the client drains. */
  track(use: Promise<unknown>): void {
    const tracked: Promise<unknown> = Promise.allSettled([use]).then(() =>
      this.#uses.delete(tracked),
    );
    this.#uses.add(tracked);
  }

  async hold(wanted: Wanted, origin: Origin): Promise<Hold> {
    // Only `once` has another result.
    return (await this.enter(wanted, origin)) as Hold;
  }

  async enter(wanted: Wanted, origin: Origin): Promise<Hold | Skip> {
    expectTime("waitMs", wanted.waitMs);
    const [stop, forget] = this.#endOfWait(origin);
    const { once } = wanted.terms;
    const waiting = once
      ? this.#waitUnlessDone(wanted, origin, stop)
      : this.#wait(wanted, origin, stop);
    const entered = waiting.finally(forget);
    this.track(entered.then((it) => (it instanceof Hold ? it.left : undefined)));
    return entered;
  }

  /** During a drain, only the calls of a running job may wait. */
  admits({ outer }: Origin): boolean {
    const isInJob = outer.some((it) => it.isJob && it.isWorking && this.#isOwn(it));
    return !(isInJob ? this.closing : this.draining).aborted;
  }

  /** A cancellation or a close ends it early, and then fails the next wait. */
  async pause(until: number, origin: Origin): Promise<void> {
    const [stop, forget] = this.#endOfWait(origin);
    await pauseUntil(clock, until, stop);
    forget();
  }

  /** Returns the text, and logs it once for each result. */
  reportUnrecorded(hold: Hold, { result }: Outcome, cause: string): string {
    const text =
      `the work has ${result}, but ${hold.name}.once/${hold.id} may not show that, ` +
      `so another caller may repeat it: ${cause}`;
    if (this.offers.delete(hold)) this.log("unrecorded", text);
    return text;
  }

  async close(options?: CloseOptions): Promise<void> {
    const drainMs = options?.drainMs ?? DEFAULT_DRAIN_MS;
    expectTime("drainMs", drainMs);
    const isAwaited = (hold: Hold) => (options?.drainMs === undefined ? hold.isOnce : hold.isJob);
    if (drainMs > 0 && [...this.#holds.values()].some(isAwaited)) {
      await this.#drain(clock.now() + drainMs, isAwaited);
    }
    const patienceMs = graceOf({ ...this.settings, ttlMs: this.ttlMs }) + this.settings.timeoutMs;
    const endAt = clock.now() + patienceMs;
    this.#closed ??= this.#shutDown(patienceMs);
    const isIdle = await isDoneBy(clock, endAt, Promise.all(this.#uses));
    const names = [...this.#holds.values()].filter((it) => it.isWorking).map((it) => it.name);
    // Releases, and waits that still leave their queues, have a limit of their own.
    if (isIdle || names.length + this.offers.size === 0) return this.#closed;
    // No caller is left to receive the failure.
    this.#closed.catch((error) => this.log("unreleased", messageOf(error)));
    // The process may end before the worker gives these results up.
    for (const [hold, outcome] of this.offers) {
      this.reportUnrecorded(hold, outcome, "the close has waited in vain");
    }
    if (names.length === 0) throw new Unavailable("no member has confirmed the end of all work");
    throw new StillHeld(`work still holds ${names.join(", ")}; the client closes when it ends`);
  }

  /** Ends the worker at once. */
  async stop(): Promise<void> {
    registry().clients.delete(this);
    await this.bridge.stop();
  }

  /** Returns when no awaited work is left, at `endAt`, or when another call has closed the client. */
  async #drain(endAt: number, isAwaited: (hold: Hold) => boolean): Promise<void> {
    this.draining.abort(new Closed("the client is closed"));
    const idle = new Stop();
    const [over, forget] = anyOf(idle, this.closing);
    void this.#released(isAwaited).then(() => idle.abort());
    await pauseUntil(clock, endAt, over);
    forget();
  }

  /** Work can take further locks meanwhile. */
  async #released(isAwaited: (hold: Hold) => boolean): Promise<void> {
    for (const hold of this.#holds.values()) if (isAwaited(hold)) await hold.left;
  }

  #stopAll(reason: HoldfastError): void {
    this.draining.abort(reason);
    this.closing.abort(reason);
  }

  async #shutDown(patienceMs: number): Promise<void> {
    const isAlive = !this.closing.aborted;
    // First, or a member would grant the locks that become free to this client's own waiters.
    const begun = this.bridge.finish("beginClose", patienceMs);
    this.#stopAll(new Closed("the client is closed"));
    try {
      await Promise.all([begun, ...this.#uses]);
      if (isAlive) await this.bridge.call("close", this.settings.timeoutMs);
      this.#hasLeftAll = isAlive;
    } finally {
      await this.stop();
    }
  }

  #isOwn(hold: Hold): boolean {
    return this.#holds.get(hold.handle) === hold;
  }

  /** Returns the signal that ends a wait or pause, and a function that frees it. */
  #endOfWait(origin: Origin): [Stop, () => void] {
    const [stop, forgetStop] = anyOf(origin.signal, this.closing);
    const forgetDrain = onAbort(this.draining, () => {
      if (!this.admits(origin)) stop.abort(this.draining.reason);
    });
    function forget(): void {
      forgetDrain();
      forgetStop();
    }
    return [stop, forget];
  }

  /** An id that has succeeded needs no request for the lock, so the hook receives nothing of it. */
  async #waitUnlessDone(wanted: Wanted, origin: Origin, stop: Stop): Promise<Hold | Skip> {
    stop.throwIfAborted();
    const [hold, endAt] = [this.nextNumber(), clock.now() + wanted.waitMs];
    const finding = this.bridge.call("findSuccess", { ...wanted, hold });
    const skip = await this.#cancellable(finding, hold, stop);
    // A wait must not turn into a try.
    const waitMs = Math.max(endAt - clock.now(), Math.min(wanted.waitMs, 1));
    return skip ?? this.#wait({ ...wanted, waitMs }, origin, stop);
  }

  async #wait(wanted: Wanted, origin: Origin, stop: Stop): Promise<Hold | Skip> {
    stop.throwIfAborted();
    const wish: Wish = { ...wanted, hold: this.nextNumber() };
    const trail = this.#hook && new Trail(this.#hook, wish.terms);
    if (trail) [wish.terms, wish.explains] = [trail.terms, true];
    const wait: Wait = {};
    this.#waits.set(wish.hold, wait);
    try {
      const grant = await this.#ask(wish, wait, origin, stop);
      if ("done" in grant) {
        trail?.granted(grant.token, wait.obstacle);
        trail?.released();
        return grant;
      }
      const hold = this.#adopt(wish, grant, origin, trail);
      if (wait.asked) hold.noteAsk(wait.asked);
      if (stop.aborted) hold.stop(stop.reason);
      if (hold.signal.aborted) {
        await hold.discard();
        throw hold.signal.reason;
      }
      trail?.granted(hold.token, wait.obstacle);
      return hold;
    } catch (error) {
      trail?.failed(error, wait.obstacle, origin.signal);
      throw error;
    } finally {
      this.#waits.delete(wish.hold);
    }
  }

  #adopt({ hold: handle, terms }: Wish, grant: Grant, origin: Origin, trail?: Trail): Hold {
    const { site } = origin;
    const names = terms.claims.map((it) => it.name).join(", ") + labelled(terms.label);
    const hold = new Hold({
      bridge: this.bridge,
      clock,
      handle,
      terms,
      grant,
      hasLeftAll: () => this.#hasLeftAll,
      onLoss: (cause) => this.#reportLoss(names, cause),
      onBlocking: site && ((it) => this.log("blocking", describeBlocking(it, terms.label, site()))),
      onRelease: trail && ((loss) => trail.released(loss)),
    });
    this.#holds.set(handle, hold);
    const { verbose } = this.#options;
    if (verbose) this.log("granted", `granted ${names} with token ${hold.token}`);
    const [end, forget] = anyOf(origin.signal, hold.isJob ? this.closing : this.draining);
    hold.left.then(() => {
      forget();
      this.#holds.delete(handle);
      if (verbose) this.log("released", `released ${names} with token ${hold.token}`);
    });
    onAbort(end, () => hold.stop(end.reason));
    return hold;
  }

  #ask(wish: Wish, wait: Wait, origin: Origin, stop: Stop): Promise<Grant | Required<Skip>> {
    const asking = this.bridge.call("acquire", wish);
    const { outer, site, mayHang } = origin;
    const ends: (() => void)[] = [];
    if (site) {
      const explain = () => this.bridge.finish("explain", wish.hold);
      const waiter = { outer, site, explain, obstacle: () => wait.obstacle };
      ends.push(warnOfLongWait(clock, this.log, wish, waiter));
    }
    if (mayHang) {
      const own = outer.filter((it) => this.#isOwn(it));
      ends.push(refuseReentry(clock, wish.terms, own, (error) => stop.abort(error)));
    }
    return this.#cancellable(asking, wish.hold, stop, ends);
  }

  /** Awaits the worker's call with this number, which `stop` cancels. Then it calls all `ends`. */
  async #cancellable<T>(
    call: Promise<T>,
    id: number,
    stop: Stop,
    ends: (() => void)[] = [],
  ): Promise<T> {
    ends.push(onAbort(stop, () => this.bridge.finish("cancel", id)));
    try {
      return await call;
    } catch (error) {
      throw stop.aborted ? stop.reason : error;
    } finally {
      for (const end of ends) end();
    }
  }

  #reportLoss(names: string, cause: string): LockLost {
    const { trouble } = this.#session;
    const text = `lost the lock ${names}: ${cause}${trouble ? ` (${trouble})` : ""}`;
    this.log("lost", text);
    return new LockLost(text);
  }

  #receive(notice: Notice): void {
    if (notice.kind === "event") this.log(notice.event, notice.text);
    else if (notice.kind === "session") this.#noteSession(notice.state);
    else if (notice.kind === "ended") this.#holds.get(notice.hold)?.check();
    else if (notice.kind === "blocking")
      this.#holds.get(notice.hold)?.noteBlocking(notice.blocking);
    else if (notice.kind === "obstacle") {
      const wait = this.#waits.get(notice.hold);
      if (wait) wait.obstacle = notice.obstacle;
    } else {
      const wait = this.#waits.get(notice.hold);
      if (wait) wait.asked = notice.ask;
      this.#holds.get(notice.hold)?.noteAsk(notice.ask);
    }
  }

  #noteSession(state: SessionState): void {
    const before = this.#session;
    this.#session = state;
    if (!this.#options.verbose || this.closing.aborted) return;
    if (state.trouble) {
      if (!before.trouble) this.log("disconnected", `no session: ${state.trouble}`);
    } else if (before.trouble || before.endpoint !== state.endpoint) {
      this.log("connected", `the session is attached at ${state.endpoint}`);
    }
  }
}

function warn(event: string, text: string): void {
  process.emitWarning(text, { type: "HoldfastWarning", code: event });
}
