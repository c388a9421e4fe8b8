// Keeps this process in its groups. It runs here, because hung work can block the application's thread.

import { Changes } from "../changes.js";
import { pauseUntil } from "../clock.js";
import { Refused, Unsupported } from "../errors.js";
import type { Terms } from "../messages.js";
import { graceOf } from "../settings.js";
import { anyOf, Stop } from "../stop.js";
import type { Locks, Tools } from "./locks.js";
import type { Ticket } from "./requests.js";

/** After a loss or a refusal. Work also has at least this long to stop. */
const PAUSE_MS = 1_000;

interface Membership {
  /** The shards whose work has outlasted its lock. */
  hung: Set<Ticket>;
  changes: Changes;
  /** Ends the present stay in the group. */
  interrupt(): void;
}

export class Groups {
  readonly #memberships = new Map<number, Membership>();
  readonly #watched = new Map<Ticket, Stop>();

  constructor(
    private readonly tools: Tools,
    private readonly locks: Locks,
  ) {}

  /** Returns when `signal` aborts, after it has left. Rejects if the cluster refuses it for good. */
  async join(id: number, terms: Terms, signal: Stop): Promise<void> {
    const { clock } = this.tools;
    const membership = { hung: new Set<Ticket>(), changes: new Changes(clock), interrupt() {} };
    this.#memberships.set(id, membership);
    try {
      while (!signal.aborted) {
        await membership.changes.until(() => membership.hung.size === 0, undefined, signal);
        const [stay, forget] = anyOf(signal);
        membership.interrupt = () => stay.abort();
        await this.#stay(id, terms, stay).finally(forget);
      }
    } finally {
      this.#memberships.delete(id);
    }
  }

  /** Work that outlasts its lock keeps this process from its shard, so others must take it. */
  async watch(shard: Ticket): Promise<void> {
    const { clock, log, settings } = this.tools;
    const membership = this.#memberships.get(shard.terms.membership ?? 0);
    if (!membership) return;
    const { lease } = shard;
    const released = new Stop();
    this.#watched.set(shard, released);
    while (!released.aborted && clock.now() < lease.stopAt) {
      await shard.changes.until(() => lease.isEnded, lease.stopAt, released);
    }
    await pauseUntil(clock, clock.now() + Math.max(graceOf(settings), PAUSE_MS), released);
    if (released.aborted) return;
    log("hung", `the work of ${shard.names} outlasts its lock: leaving the group until it returns`);
    membership.hung.add(shard);
    membership.interrupt();
    released.actions.add(() => {
      membership.hung.delete(shard);
      membership.changes.notify();
    });
  }

  /** The work of `shard` has returned. */
  unwatch(shard: Ticket): void {
    this.#watched.get(shard)?.abort();
    this.#watched.delete(shard);
  }

  async #stay(hold: number, terms: Terms, signal: Stop): Promise<void> {
    const { clock } = this.tools;
    if (signal.aborted) return;
    try {
      const ticket = await this.locks.take({ hold, terms, waitMs: Infinity }, Infinity, signal);
      // No work depends on it, so only the cluster ends it.
      await ticket.changes.until(() => ticket.lease.isEnded, undefined, signal);
      await this.locks.release(ticket);
    } catch (error) {
      if (signal.aborted) return;
      if (!(error instanceof Refused) || error instanceof Unsupported) throw error;
      await pauseUntil(clock, clock.now() + PAUSE_MS, signal);
    }
  }
}
