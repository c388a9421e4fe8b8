// The calls with which a member keeps the record of `once`. Each may be repeated after any doubt,
// because the member recognizes a repetition. docs/reference/once-specification.md has the rules.

import { pauseUntil } from "../clock.js";
import {
  Closed,
  Exhausted,
  InvalidArgument,
  LockLost,
  messageOf,
  PermissionDenied,
  Unavailable,
} from "../errors.js";
import type { Grant, Outcome, Skip, Terms, Wish } from "../messages.js";
import { anyOf, onAbort, Stop } from "../stop.js";
import { encodeKey, encodeValue } from "../text.js";
import type { Locks, Tools } from "./locks.js";
import { Dismissed, type Ticket } from "./requests.js";
import { backoff, timed } from "./timing.js";
import { Passing } from "./wire.js";

/** An outage delays a cancellation or a close at most this long. The unused start then stays. */
const TAKE_BACK_MS = 5_000;
const REQUEUE_PAUSE_MS = 250;
/** A result backs off no further, because a crash meanwhile would repeat its work. */
const OFFER_PAUSE_MS = 1_000;

interface Begun {
  verdict?: "WORK" | "DONE" | "EXHAUSTED";
  attempt?: number;
  message?: string;
}

/** One call, until its work begins. */
interface Turn {
  wish: Wish;
  waitUntil: number;
  signal: Stop;
  /** The tokens of its holds that may have recorded a start, but have done no work. */
  unused: number[];
  /** When a full store has first refused it. */
  fullSince?: number;
}

export class Jobs {
  /** The number of each attempt whose work runs, and what ends the renewal of its start. */
  readonly #attempts = new WeakMap<Ticket, { attempt: number; ended: Stop }>();
  readonly #closing = new Stop();
  #closePatienceMs = 0;

  constructor(
    private readonly tools: Tools,
    private readonly locks: Locks,
  ) {}

  async findSuccess({ terms, waitMs }: Wish, signal: Stop): Promise<Skip | undefined> {
    const { caller, clock, settings } = this.tools;
    const request = () => ({ path: "/holdfast.v1.Jobs/Begin", body: fieldsOf(terms) });
    const endAt = clock.now() + waitMs + settings.timeoutMs;
    try {
      const { verdict, attempt = 0 }: Begun = (await caller.call({ request, endAt, signal })).body;
      return verdict === "DONE" ? { done: attempt } : undefined;
    } catch (error) {
      // The queue refuses that too, and names the missing right or waits for space.
      if (error instanceof PermissionDenied || error instanceof Passing) return undefined;
      throw error;
    }
  }

  /** Returns a hold whose start is recorded, or the attempt that has succeeded before. */
  async start(wish: Wish, signal: Stop): Promise<Grant | Required<Skip>> {
    const { clock } = this.tools;
    const waitUntil = clock.now() + wish.waitMs;
    const turn: Turn = { wish, waitUntil, signal, unused: [] };
    for (;;) {
      try {
        return await this.#takeTurn(turn);
      } catch (error) {
        if (error instanceof Passing) await this.#outlast(error, turn);
        else if (!isRequeued(error)) throw error;
        else if (clock.now() + REQUEUE_PAUSE_MS >= waitUntil) {
          throw new Unavailable(`the work has not begun within the wait: ${messageOf(error)}`);
        } else await pauseUntil(clock, clock.now() + REQUEUE_PAUSE_MS, signal);
        signal.throwIfAborted();
      }
    }
  }

  /** Records the result. The session is renewed meanwhile. */
  async record(hold: number, outcome: Outcome, offerMs: number): Promise<void> {
    const { clock } = this.tools;
    const ticket = this.locks.held(hold);
    this.locks.stopWatchdog(ticket);
    const { attempt } = this.end(ticket);
    const stop = new Stop();
    let cancelTimer = () => {};
    const forget = onAbort(this.#closing, () => {
      const giveUp = () => stop.abort(new Closed("the client is closed"));
      cancelTimer = clock.at(clock.now() + this.#closePatienceMs, giveUp);
    });
    const fields = {
      attempt,
      outcome: outcome.result.toUpperCase(),
      detail: encodeValue(outcome.detail ?? ""),
      release: !outcome.keepsLock,
    };
    try {
      await this.#offer(ticket, fields, clock.now() + offerMs, stop);
    } finally {
      forget();
      cancelTimer();
    }
  }

  /** Undoes a start whose work will never begin, or logs why it stays. */
  async takeBack(ticket: Ticket): Promise<void> {
    const { clock, log, settings } = this.tools;
    const endAt = clock.now() + Math.min(TAKE_BACK_MS, settings.timeoutMs);
    try {
      await this.#call("Finish", ticket, { outcome: "UNUSED" }, endAt);
    } catch (error) {
      const text = `an attempt without work may stay counted in ${recordOf(ticket.terms)}`;
      log("unrecorded", `${text}: ${messageOf(error)}`);
    }
  }

  /** The work of `ticket` has ended, so its start is renewed no more. */
  end(ticket: Ticket): { attempt?: number } {
    const running = this.#attempts.get(ticket);
    running?.ended.abort();
    return running ?? {};
  }

  beginClose(patienceMs: number): void {
    this.#closePatienceMs = patienceMs;
    this.#closing.abort();
  }

  /** Pauses after a refusal that an operator can cure, or throws it at the limit. */
  async #outlast(error: Passing, turn: Turn): Promise<void> {
    const { clock, log, settings } = this.tools;
    const { wish, waitUntil, signal, fullSince = clock.now() } = turn;
    const givesUpAt = Math.min(fullSince + (wish.fullStoreMs ?? 0), waitUntil);
    if (clock.now() >= givesUpAt) throw error;
    const text = `${recordOf(wish.terms)} waits for free space in the store: ${error.message}`;
    if (turn.fullSince === undefined) log("refused", text);
    turn.fullSince = fullSince;
    const retryAt = clock.now() + backoff(clock.now() - fullSince, Infinity, settings.ttlMs);
    await pauseUntil(clock, Math.min(retryAt, givesUpAt), signal);
  }

  async #takeTurn(turn: Turn): Promise<Grant | Required<Skip>> {
    const { wish, waitUntil, unused, signal } = turn;
    const ticket = await this.locks.take(wish, waitUntil, signal);
    try {
      const { verdict, attempt = 0, message = "" } = await this.#begin(ticket, turn);
      if (verdict !== "WORK") {
        await this.locks.release(ticket);
        if (verdict === "DONE") return { done: attempt, token: ticket.token };
        throw new Exhausted(message);
      }
      if (message) this.tools.log("crashed", message);
      await this.#awaitValidity(ticket, signal);
      const ended = new Stop();
      this.#attempts.set(ticket, { attempt, ended });
      if (wish.terms.once?.retentionSeconds) void this.#renew(ticket, attempt, ended);
      return this.locks.handOver(ticket, attempt);
    } catch (error) {
      if (error instanceof LockLost) unused.push(ticket.token);
      if (signal.aborted) await this.takeBack(ticket);
      await this.locks.release(ticket);
      throw signal.aborted ? signal.reason : error;
    }
  }

  /** Outlasts an outage for as long as the hold does. */
  async #begin(ticket: Ticket, turn: Turn): Promise<Begun> {
    const { unused, signal } = turn;
    for (;;) {
      this.#expectValid(ticket);
      try {
        return await this.#call("Begin", ticket, { unused }, ticket.lease.stopAt, signal);
      } catch (error) {
        if (error instanceof Passing) await this.#outlast(error, turn);
        else if (!(error instanceof Unavailable)) throw error;
      }
    }
  }

  /** After an outage, the start may be confirmed before a renewal is. The work would stop at once. */
  async #awaitValidity(ticket: Ticket, signal: Stop): Promise<void> {
    const { clock, requests, settings } = this.tools;
    const { lease } = ticket;
    const isReady = () =>
      lease.isEnded || requests.session.usableUntil - clock.now() >= timed(settings.ttlMs) / 4;
    await requests.session.changes.until(isReady, lease.stopAt, signal);
    signal.throwIfAborted();
    this.#expectValid(ticket);
  }

  #expectValid({ lease, names }: Ticket): void {
    if (this.tools.clock.now() < lease.stopAt) return;
    throw new LockLost(`lost the lock ${names}: ${lease.cause}`);
  }

  /** Keeps the start from expiring. */
  async #renew(ticket: Ticket, attempt: number, ended: Stop): Promise<void> {
    const { clock, log, settings } = this.tools;
    const [stop, forget] = anyOf(ended);
    while (!stop.aborted) {
      await pauseUntil(clock, clock.now() + settings.ttlMs, stop);
      await this.#call("Renew", ticket, { attempt }, Infinity, stop).catch((error) => {
        if (error instanceof LockLost) stop.abort();
        if (stop.aborted) return;
        log("refused", `cannot renew ${recordOf(ticket.terms)}: ${messageOf(error)}`);
      });
    }
    forget();
  }

  /** Also repeats after refusals such as a full store, which an operator can cure. */
  async #offer(ticket: Ticket, fields: object, endAt: number, signal: Stop): Promise<void> {
    const { clock, log, settings } = this.tools;
    const began = clock.now();
    let refusal: unknown;
    for (;;) {
      try {
        await this.#call("Finish", ticket, fields, endAt, signal);
        return;
      } catch (error) {
        const pauseMs = backoff(clock.now() - began, Infinity, settings.ttlMs);
        const retryAt = clock.now() + Math.min(pauseMs, OFFER_PAUSE_MS);
        const isFinal = error instanceof InvalidArgument || error instanceof LockLost;
        if (isFinal || signal.aborted) throw error;
        if (retryAt >= endAt) throw (error instanceof Unavailable && refusal) || error;
        if (!refusal)
          log("refused", `cannot record ${recordOf(ticket.terms)} yet: ${messageOf(error)}`);
        refusal = error;
        await pauseUntil(clock, retryAt, signal);
      }
    }
  }

  async #call(method: string, ticket: Ticket, fields: object, endAt: number, signal?: Stop) {
    const { terms, session, token, cluster } = ticket;
    const body = { ...fieldsOf(terms), lease: session, token, ...fields };
    const request = () => ({ path: `/holdfast.v1.Jobs/${method}`, body });
    return (await this.tools.caller.call({ request, endAt, signal, cluster })).body;
  }
}

function fieldsOf({ claims, once }: Terms): object {
  const [name, id] = [encodeKey(claims[0].name), encodeKey(once?.id ?? "")];
  return { name, id, attempts: once?.attempts, retention_seconds: once?.retentionSeconds };
}

function recordOf({ claims, once }: Terms): string {
  return `${claims[0].name}.once/${once?.id}`;
}

function isRequeued(error: unknown): boolean {
  return error instanceof LockLost && !(error instanceof Dismissed);
}
