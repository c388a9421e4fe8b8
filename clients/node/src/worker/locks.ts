// Waits for locks, watches their work, and gives them up.

import { type Clock, isDoneBy } from "../clock.js";
import { LockLost, Unavailable } from "../errors.js";
import { Cause } from "../lease.js";
import {
  type Claim,
  EXPLAIN_MS,
  type Grant,
  type Log,
  type Parting,
  type Wish,
} from "../messages.js";
import type { Settings } from "../settings.js";
import type { Stop } from "../stop.js";
import { decodeKey } from "../text.js";
import type { Caller } from "./caller.js";
import { Losses } from "./losses.js";
import { busyError, type Requests, Ticket } from "./requests.js";

/** A failover takes less. An outage delays a release or the end of a wait by no more than this. */
export const FAILOVER_MS = 3_000;
/** A shorter wait asks for its obstacle in its Enter, because an Explain could come too late. */
const SHORT_WAIT_MS = 1_000;

export interface Tools {
  settings: Settings;
  clock: Clock;
  caller: Caller;
  requests: Requests;
  log: Log;
}

export class Locks {
  readonly losses: Losses;
  readonly #tools: Tools;
  /** From the wait until the cluster has confirmed the release. */
  readonly #tickets = new Map<number, Ticket>();
  /** The holds that the application has not released, each with the end of its watchdog. */
  readonly #working = new Map<Ticket, () => void>();

  constructor(tools: Tools) {
    this.#tools = tools;
    this.losses = new Losses(tools);
  }

  /** Returns a granted ticket. After any failure, the request leaves its queues. */
  async take(wish: Wish, waitUntil: number, signal: Stop): Promise<Ticket> {
    const { hold, terms, waitMs, explains } = wish;
    const { clock, requests, settings } = this.#tools;
    const { session } = requests;
    const ticket = new Ticket(hold, terms, waitMs === 0, clock);
    const isShort = waitMs < SHORT_WAIT_MS;
    ticket.explains = explains || (isShort && !ticket.isTry);
    this.#tickets.set(hold, ticket);
    requests.enter(ticket);
    const isAnswered = () => ticket.token > 0 || ticket.error !== undefined;
    const limit = (time: number) => (time < Infinity ? time : undefined);
    if (!isShort) {
      await ticket.changes.until(isAnswered, limit(waitUntil - EXPLAIN_MS), signal);
      if (!isAnswered() && !signal.aborted) requests.explain(ticket);
    }
    await ticket.changes.until(isAnswered, limit(waitUntil), signal);
    // Only the cluster can say that a lock is busy, so a failover may prolong the wait.
    const isBusy = () => ticket.isQueued && !session.trouble;
    const endAt = limit(
      waitUntil + Math.min(settings.timeoutMs, ticket.isTry ? Infinity : FAILOVER_MS),
    );
    await ticket.changes.until(() => isAnswered() || isBusy(), endAt, signal);
    if (ticket.token > 0 && !signal.aborted) {
      await session.noted;
      return ticket;
    }
    const wasBusy = !signal.aborted && isBusy();
    const leaving = this.leave(ticket);
    // A process often exits after a cancellation, and the worker ends with it.
    if (wasBusy || signal.aborted) await this.#briefly(leaving);
    signal.throwIfAborted();
    throw ticket.error ?? (wasBusy ? busyError(ticket) : session.timeoutError());
  }

  /** Passes a granted ticket to the application, whose work begins. */
  handOver(ticket: Ticket, attempt?: number): Grant {
    const { token, held, asked, lease } = ticket;
    lease.watch(this.#tools.clock.now(), this.#tools.settings.watchdogMs);
    this.#watch(ticket);
    const places = new Map(
      held.map(({ name, slot = 0, floor, weight = 0, limit = 0 }) => [
        decodeKey(name),
        { slot, floor: Number(floor), weight, limit },
      ]),
    );
    return { token, places, attempt, asked, memory: lease.memory };
  }

  explain(hold: number): void {
    const ticket = this.#tickets.get(hold);
    if (ticket) this.#tools.requests.explain(ticket);
  }

  /** The hold with this number, unless the application has released it. */
  find(hold: number): Ticket | undefined {
    const ticket = this.#tickets.get(hold);
    return ticket && this.#working.has(ticket) ? ticket : undefined;
  }

  /** @throws {LockLost} if the hold is released, or has ended for another cause than the clock. */
  held(hold: number): Ticket {
    const ticket = this.find(hold);
    if (!ticket) throw new LockLost("the lock is released");
    const { lease } = ticket;
    if (lease.isEnded) throw new LockLost(`lost the lock ${ticket.names}: ${lease.cause}`);
    return ticket;
  }

  async relax(hold: number, claim: Claim): Promise<void> {
    const { clock, requests, settings } = this.#tools;
    const ticket = this.held(hold);
    const relaxation = requests.relax(ticket, claim);
    const endAt = clock.now() + settings.timeoutMs;
    const isDone = await ticket.changes.until(() => relaxation.isDone, endAt);
    if (!isDone)
      throw new Unavailable("no member has responded in time: treat the hold as relaxed");
    if (relaxation.error) throw relaxation.error;
  }

  /** The work of `ticket` has ended, so it reports no more progress. */
  stopWatchdog(ticket: Ticket): void {
    this.#working.get(ticket)?.();
    ticket.lease.watch(0, Infinity);
  }

  release(ticket: Ticket, lost?: Parting["lost"]): Promise<boolean> {
    this.stopWatchdog(ticket);
    this.#working.delete(ticket);
    return this.#briefly(this.leave(ticket, lost));
  }

  async released(hold: number): Promise<void> {
    const { clock, settings } = this.#tools;
    const ticket = this.#tickets.get(hold);
    const endAt = clock.now() + settings.timeoutMs;
    if (!ticket || (await ticket.changes.until(() => ticket.hasLeft, endAt))) return;
    throw new Unavailable("no member has confirmed the release yet; the client keeps trying");
  }

  /** Resolves when the cluster has confirmed it. */
  async leave(ticket: Ticket, lost?: Parting["lost"]): Promise<void> {
    this.#tools.requests.leave(ticket);
    await ticket.changes.until(() => ticket.hasLeft);
    if (lost) this.losses.add(ticket, lost);
    // `once` uses its number again when it queues again.
    const isLatest = this.#tickets.get(ticket.hold) === ticket;
    if (isLatest && !this.#working.has(ticket)) this.#tickets.delete(ticket.hold);
  }

  #briefly(leaving: Promise<unknown>): Promise<boolean> {
    const { clock, settings } = this.#tools;
    return isDoneBy(clock, clock.now() + Math.min(settings.timeoutMs, FAILOVER_MS), leaving);
  }

  /** Work without progress may never return, so its lock is released after a further TTL. */
  #watch(ticket: Ticket): void {
    const { clock, requests, settings } = this.#tools;
    const firesAt = ticket.lease.stuckAt;
    let cancelTimer = () => {};
    if (clock.now() >= firesAt) {
      if (ticket.lease.ownCause === "watchdog") requests.end(ticket, Cause.Watchdog);
      const giveUp = () => this.leave(ticket, ticket.lease.ownCause);
      cancelTimer = clock.at(clock.now() + settings.ttlMs, giveUp);
    } else if (firesAt < Infinity) cancelTimer = clock.at(firesAt, () => this.#watch(ticket));
    this.#working.set(ticket, cancelTimer);
  }
}
