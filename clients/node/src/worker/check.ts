// Tells a stalled member from a slow cluster, because only the first is cured by going elsewhere.
//
// A probe is a read that needs a quorum. The client's own member gets one first, and the others
// when that is late. The first to succeed decides.

import { isDoneBy, pauseUntil } from "../clock.js";
import { anyOf, type Stop } from "../stop.js";
import { type Lane, type Link, linkOf, type Network } from "./lane.js";
import { backoff, CHECK_MS, callPatience, isDirect, MAX_HEDGED } from "./timing.js";
import { QUESTION } from "./wire.js";

/** Returns whether the member has a quorum. It never rejects. */
export type Probe = (link: Link, signal: Stop) => Promise<boolean>;

/** What shows the state of the client's own member. */
interface Signs {
  probe: Probe;
  /** Whether it has responded in another way since the check began. */
  isAlive?(): boolean;
  /** Its connection carries nothing at all. */
  onSilence?(): void;
}

/** Probes fail during an election, and the next one should come soon after its end. */
const BACKOFF_SHARE = 1 / 4;
/** After an election all members answer together, so the own one may be this much later. */
const LEEWAY_MS = 100;

export class Checker {
  constructor(
    private readonly network: Network,
    private readonly probe: Probe,
  ) {}

  /** Checks the member of `own`, and moves `lane` away if that has stalled. */
  async check(lane: Lane, own: Link, signal: Stop, signs: Signs): Promise<void> {
    const refuge = await this.examine(own, signal, { ...signs, onSilence: () => lane.leave(own) });
    if (!refuge) return;
    if (lane.isPresent(own)) lane.adopt(refuge);
    else refuge.connection.retire();
    own.stalled.abort();
    this.noteStall(own, refuge);
  }

  /** Returns a link to another member if that of `own` has stalled. */
  async examine(own: Link, signal: Stop, signs: Signs): Promise<Link | undefined> {
    const { clock } = this.network;
    const { probe, isAlive = () => false, onSilence } = signs;
    const [over, forget] = anyOf(signal, own.stalled);
    const [doubted] = anyOf(over);
    const askOwn = async () => {
      const hasQuorum = await probe(own, over);
      (hasQuorum ? over : doubted).abort();
      return hasQuorum;
    };
    void this.#persist(askOwn, over);
    await pauseUntil(clock, clock.now() + CHECK_MS, doubted);
    if (onSilence) void this.#isSilent(own, over).then((it) => it && !isAlive() && onSilence());
    const refuge = await this.findOther(own, over);
    await pauseUntil(clock, clock.now() + LEEWAY_MS, over);
    const hasStalled = !over.aborted && !isAlive();
    over.abort();
    forget();
    if (!hasStalled) refuge?.connection.retire();
    return hasStalled ? refuge : undefined;
  }

  noteStall(own: Link, refuge: Link): void {
    const { clock, settings, stalls } = this.network;
    const member = isDirect(settings.endpoints) ? own.endpoint : undefined;
    stalls.note(member, refuge.endpoint, clock.now());
  }

  /** Returns a link to another member that has a quorum, or nothing when `signal` aborts. */
  async findOther(own: Link, signal: Stop, { isLeaving = false } = {}): Promise<Link | undefined> {
    const { clock, dial } = this.network;
    const [over, forget] = anyOf(signal);
    let winner: Link | undefined;
    const race = async ([endpoint, delayMs]: [string, number]) => {
      if (delayMs > 0) await pauseUntil(clock, clock.now() + delayMs, over);
      let link: Link | undefined;
      const ask = () => {
        if (!link?.connection.isOpen) {
          link?.connection.retire();
          link = linkOf(endpoint, dial(endpoint));
        }
        return this.probe(link, over);
      };
      if ((await this.#persist(ask, over)) && !over.aborted) {
        winner = link;
        over.abort();
      } else link?.connection.retire();
    };
    const all = this.#others(own);
    // A member that is about to stop still has a quorum.
    const elsewhere = all.filter(([endpoint]) => endpoint !== own.endpoint);
    await Promise.all((isLeaving && elsewhere.length > 0 ? elsewhere : all).map(race));
    forget();
    return winner;
  }

  /** The endpoints to probe, each with its delay. */
  #others(own: Link): [endpoint: string, delayMs: number][] {
    const { clock, settings, stalls } = this.network;
    const { endpoints } = settings;
    if (isDirect(endpoints)) {
      const others = endpoints.filter((it) => it !== own.endpoint);
      return others.map((it) => [it, stalls.isAvoided(it, clock.now()) ? CHECK_MS : 0]);
    }
    const next = endpoints.indexOf(own.endpoint) + 1;
    return Array.from({ length: MAX_HEDGED }, (_, index) => [
      endpoints[(next + index) % endpoints.length] as string,
      index * CHECK_MS,
    ]);
  }

  /** Returns whether `ask` has succeeded before `over`. */
  async #persist(ask: () => Promise<boolean>, over: Stop): Promise<boolean> {
    const { clock, home, settings } = this.network;
    const began = clock.now();
    while (!over.aborted) {
      if (await ask()) return true;
      const pauseMs = backoff((clock.now() - began) * BACKOFF_SHARE, Infinity, settings.ttlMs);
      await pauseUntil(clock, clock.now() + Math.min(pauseMs, home.maxPauseMs), over);
    }
    return false;
  }

  /**
   * While no probe succeeds, the connection itself may be dead. Even a member of a slow cluster
   * answers the question at once, so silence then starts an ordinary search.
   */
  async #isSilent(own: Link, over: Stop): Promise<boolean> {
    const { clock, settings } = this.network;
    const patienceMs = callPatience(settings.ttlMs, 0);
    while (!over.aborted) {
      const endAt = clock.now() + patienceMs;
      const asked = Promise.allSettled([own.connection.send(QUESTION, over)]);
      if (!(await isDoneBy(clock, endAt, asked))) return !over.aborted;
      await pauseUntil(clock, endAt, over);
    }
    return false;
  }
}
