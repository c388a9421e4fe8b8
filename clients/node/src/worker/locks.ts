// Waits for locks, records the results of `once`, and gives places up.

import { randomUUID } from "node:crypto";
import { type Clock, isDoneBy, pauseUntil } from "../clock.js";
import {
  Busy,
  Closed,
  Exhausted,
  HoldfastError,
  InvalidArgument,
  LockLost,
  messageOf,
  PermissionDenied,
  Unauthenticated,
  Unavailable,
} from "../errors.js";
import { Cause, Lease } from "../lease.js";
import type { Grant, Log, Notice, Outcome, Parting, Terms, Wish } from "../messages.js";
import type { Settings } from "../settings.js";
import { onAbort, Stop } from "../stop.js";
import type { Answer, Call, Caller } from "./caller.js";
import type { Home } from "./home.js";
import { forgetForReap, noteForReap } from "./reap.js";
import { type Place, type Renewer, stopTime } from "./renewer.js";
import { backoff, timed } from "./timing.js";
import { type Granted, type Request, StoreFull } from "./wire.js";

/** A wait consists of polls, so that a member that hangs is noticed. */
const MAX_POLL_MS = 10_000;
/** A lease outlives its TTL by the time without a leader, so a release is repeated for longer. */
const RELEASE_TTLS = 2;
/** The part of a TTL that a member counts in `valid_seconds`. */
const TRUSTED = 0.95;
/** An outage delays a cancelled wait by no more than this, or the timeout. */
const MAX_WITHDRAWAL_MS = 5_000;
/** The application can fill the pool in which Node writes files, and the grant ages meanwhile. */
const MAX_NOTE_MS = 100;
const LEFT_BEHIND = "a lock or a queue entry is left to its TTL";

export interface Tools {
  settings: Pick<Settings, "ttlMs" | "graceMs" | "timeoutMs" | "owner" | "reapFolder">;
  clock: Clock;
  home: Home;
  caller: Caller;
  renewer: Renewer;
  log: Log;
  notify(notice: Notice): void;
}

/** What ends one wait. */
interface Limits {
  waitUntil: number;
  fullStoreMs: number;
  signal: Stop;
}

export class Locks {
  readonly #tools: Tools;
  readonly #waits = new Map<number, Stop>();
  readonly #places = new Map<number, Place>();
  /** The releases and cancellations that are not over. Each has a time limit. */
  readonly #background = new Set<Promise<void>>();
  readonly #closing = new Stop();
  #closePatienceMs = 0;

  constructor(tools: Tools) {
    this.#tools = tools;
    tools.home.onReplaced = () => {
      for (const place of this.#places.values()) tools.renewer.end(place, Cause.Replaced);
    };
  }

  async acquire(wish: Wish): Promise<Grant | { done: number }> {
    const { clock, log, settings } = this.#tools;
    const stop = new Stop();
    this.#waits.set(wish.hold, stop);
    const waitUntil = clock.now() + wish.waitMs;
    const limits = { waitUntil, fullStoreMs: wish.fullStoreMs ?? 0, signal: stop };
    const terms = { ...wish.terms, ttl_seconds: settings.ttlMs / 1000, owner: settings.owner };
    try {
      for (;;) {
        const body = { ...terms, request_id: randomUUID() };
        const answer = await this.#queue(wish.hold, body, limits);
        if (!answer) continue;
        if (settings.reapFolder && answer.status === 200) {
          const noted = noteForReap(settings.reapFolder, (answer.body as Granted).handle, log);
          await isDoneBy(clock, clock.now() + MAX_NOTE_MS, noted);
        }
        return this.#conclude(wish, answer);
      }
    } finally {
      this.#waits.delete(wish.hold);
    }
  }

  cancel(hold: number): void {
    this.#waits.get(hold)?.abort(new HoldfastError("the wait is cancelled"));
  }

  /** @throws {LockLost} if the hold is released, or has ended for another cause than the clock. */
  place(hold: number): Place {
    const place = this.#places.get(hold);
    if (!place) throw new LockLost("the lock is released");
    const { terms, lease } = place;
    if (lease.isEnded) throw new LockLost(`lost the lock ${terms.name}: ${lease.cause}`);
    return place;
  }

  /** Records the result of `once`. The lock is renewed meanwhile. */
  async record(hold: number, outcome: Outcome, offerMs: number): Promise<void> {
    const { clock, renewer } = this.#tools;
    const place = this.place(hold);
    renewer.stopWatchdog(place);
    const stop = new Stop();
    let cancelTimer = () => {};
    const forget = onAbort(this.#closing, () => {
      const giveUp = () => stop.abort(new Closed("the client is closed"));
      cancelTimer = clock.at(clock.now() + this.#closePatienceMs, giveUp);
    });
    try {
      const { status } = await this.#offer(place, outcome, clock.now() + offerMs, stop);
      if (status !== 200 || !outcome.keep_lock) this.#forget(place);
      if (status !== 200) throw new LockLost("the lock was lost before the record");
    } finally {
      forget();
      cancelTimer();
    }
  }

  async release(hold: number, parting?: Parting): Promise<void> {
    const { clock, settings } = this.#tools;
    const place = this.#places.get(hold);
    if (!place) return;
    this.#forget(place);
    const request = () => releaseOf(place, parting);
    const leaving = this.#leave(request, place.cluster, place.ttlMs);
    await isDoneBy(clock, clock.now() + settings.timeoutMs, leaving);
  }

  beginClose(patienceMs: number): void {
    for (const hold of this.#waits.keys()) this.cancel(hold);
    this.#tools.caller.lane.restart();
    this.#closePatienceMs = patienceMs;
    this.#closing.abort();
  }

  async drain(patienceMs: number): Promise<void> {
    const { clock, caller } = this.#tools;
    const isDone = await isDoneBy(clock, clock.now() + patienceMs, Promise.all(this.#background));
    const cause = caller.lane.failure?.text ?? "no member responds";
    if (!isDone) throw new Unavailable(`${LEFT_BEHIND}: ${cause}`);
  }

  /** Also repeats after refusals such as a full store, which an operator can cure. */
  async #offer(place: Place, outcome: Outcome, endAt: number, signal: Stop): Promise<Answer> {
    const { clock, caller } = this.#tools;
    const request = () => releaseOf(place, outcome);
    const began = clock.now();
    for (;;) {
      try {
        return await caller.call({ request, endAt, signal, cluster: place.cluster });
      } catch (error) {
        const retryAt = clock.now() + backoff(clock.now() - began, Infinity, place.ttlMs);
        const isFinal = error instanceof InvalidArgument || error instanceof LockLost;
        if (isFinal || signal.aborted || retryAt >= endAt) throw error;
        await pauseUntil(clock, retryAt, signal);
      }
    }
  }

  /** Polls with one place. Returns the final answer, or nothing if the caller must queue again. */
  async #queue(hold: number, body: Terms, limits: Limits): Promise<Answer | undefined> {
    const { clock, home, notify, settings } = this.#tools;
    const { waitUntil, signal } = limits;
    const pollMs = Math.min(settings.ttlMs / 3, MAX_POLL_MS);
    const endAt = waitUntil + settings.timeoutMs;
    let [wasSent, isLast] = [false, false];
    const request = () => {
      const leftMs = Math.max(waitUntil - clock.now(), 0);
      const waitMs = Math.min(leftMs, pollMs);
      [wasSent, isLast] = [true, leftMs <= pollMs];
      const times = { wait_seconds: waitMs / 1000, keep_place_seconds: isLast ? 0 : pollMs / 1000 };
      return { path: "/v1/locks/acquire", body: { ...body, ...times }, waitMs };
    };
    const withdraw = async () => {
      if (!wasSent) return;
      const parting = body.once === undefined ? undefined : { unused: true };
      const cancel = () => ({ path: "/v1/locks/cancel", body: { ...body, ...parting } });
      const leaving = this.#leave(cancel, home.name, settings.ttlMs);
      const patienceMs = Math.min(settings.timeoutMs, MAX_WITHDRAWAL_MS);
      // A process often exits after a cancellation, and the worker ends with it.
      if (signal.aborted) await isDoneBy(clock, clock.now() + patienceMs, leaving);
    };
    try {
      for (;;) {
        const answer = await this.#poll(body.name, { request, endAt, signal }, limits);
        if (answer.status === 200) {
          this.#logCrash(body, answer.body as Granted);
          if (this.#isFresh(answer)) return answer;
        } else if (answer.body.error !== "busy" || isLast) return answer;
        else if (answer.body.asked) break;
        else notify({ kind: "busy", hold, holder: answer.body.holder ?? undefined });
      }
    } catch (error) {
      // These would refuse the withdrawal too.
      const refusals = [InvalidArgument, PermissionDenied, Unauthenticated];
      if (!refusals.some((it) => error instanceof it)) await withdraw();
      throw error;
    }
    await withdraw();
    return undefined;
  }

  /** Makes one poll, and repeats it while a full store refuses it. */
  async #poll(name: string, call: Call, { waitUntil, fullStoreMs }: Limits): Promise<Answer> {
    const { clock, caller, log, settings } = this.#tools;
    let fullSince: number | undefined;
    for (;;) {
      try {
        return await caller.call(call);
      } catch (error) {
        const now = clock.now();
        const isNews = fullSince === undefined;
        fullSince ??= now;
        const givesUpAt = Math.min(fullSince + fullStoreMs, waitUntil);
        if (!(error instanceof StoreFull) || now >= givesUpAt) throw error;
        if (isNews) log("refused", `${name} waits for free space in the store: ${error.message}`);
        const retryAt = now + backoff(now - fullSince, Infinity, settings.ttlMs);
        await pauseUntil(clock, Math.min(retryAt, givesUpAt), call.signal);
      }
    }
  }

  #logCrash({ name, once }: Terms, { crashed }: Granted): void {
    if (!crashed) return;
    const text =
      `attempt ${crashed.attempt} of ${name} for ${once} by ${crashed.owner} has recorded no ` +
      "result, so it is repeated; it may have crashed, lost its lock, or ended its process";
    this.#tools.log("crashed", text);
  }

  /** A delayed grant would stop its work at once. Asking again renews it. */
  #isFresh(answer: Answer): boolean {
    const { clock, home, settings } = this.#tools;
    const grant = answer.body as Granted;
    const leftMs = stopTime(grant, answer.sentAt, settings.graceMs) - clock.now();
    return answer.cluster === home.name && leftMs >= timed(grant.ttl_seconds * 1000) / 4;
  }

  #conclude({ hold, terms, memory }: Wish, answer: Answer): Grant | { done: number } {
    const { clock, renewer, settings } = this.#tools;
    const { error, message = "", attempt = 0, holder } = answer.body;
    if (error === "done") return { done: attempt };
    if (error === "exhausted") throw new Exhausted(message);
    if (error === "busy") {
      const cause = holder ? `: ${holder.owner} holds it with token ${holder.token}` : "";
      throw new Busy(`the lock ${terms.name} is busy${cause}`);
    }
    if (answer.status === 410)
      throw new LockLost(`the wait for ${terms.name} has ended: ${message}`);
    if (answer.status !== 200) throw new InvalidArgument(message);

    const grant = answer.body as Granted;
    const { handle, token, slot, floor } = grant;
    const ttlMs = grant.ttl_seconds * 1000;
    const lease = new Lease(memory);
    lease.begin(clock.now(), stopTime(grant, answer.sentAt, settings.graceMs));
    const { cluster } = answer;
    const place = { hold, terms, handle, token, cluster, ttlMs, lease };
    this.#places.set(hold, place);
    renewer.add(place, answer.sentAt + grant.valid_seconds * 1000 - TRUSTED * ttlMs);
    return { token, slot, floor, attempt: grant.attempt, asked: grant.asked ?? undefined };
  }

  #forget(place: Place): void {
    this.#tools.renewer.remove(place);
    this.#places.delete(place.hold);
    const { reapFolder } = this.#tools.settings;
    if (reapFolder) void forgetForReap(reapFolder, place.handle);
  }

  /** Repeats a request that ends a place, in the background. It never rejects. */
  #leave(request: () => Request, cluster: string, ttlMs: number): Promise<void> {
    const { clock, caller, log } = this.#tools;
    const endAt = clock.now() + RELEASE_TTLS * ttlMs;
    const leaving: Promise<void> = caller
      .call({ request, endAt, cluster })
      .then(undefined, (error) => {
        if (!(error instanceof LockLost)) log("unreleased", `${LEFT_BEHIND}: ${messageOf(error)}`);
      })
      .then(() => void this.#background.delete(leaving));
    this.#background.add(leaving);
    return leaving;
  }
}

function releaseOf({ handle }: Place, end?: Outcome | Parting): Request {
  return { path: "/v1/locks/release", body: { handle, ...end } };
}
