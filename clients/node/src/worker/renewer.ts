// Renews all holds of a client together, on a lane of their own, and runs their watchdog.
//
// A hold is renewed until it is removed, also after its work was told to stop. Only a member's word
// `lost` for its handle ends it early: every other refusal is a failure of that member.

import { type Clock, isDoneBy, pauseUntil } from "../clock.js";
import { Cause, type Lease } from "../lease.js";
import type { Notice, Terms } from "../messages.js";
import type { Settings } from "../settings.js";
import { Stop } from "../stop.js";
import type { Caller } from "./caller.js";
import { Failback } from "./failback.js";
import { Lane, type Link, type Network } from "./lane.js";
import { ATTEMPT_MS, MAX_HEDGED, renewalPatience, timed } from "./timing.js";
import type { Failure, Granted } from "./wire.js";

/** The limit of the members for one request. */
const MAX_HANDLES = 256;
/** A larger request needs a reservation of memory, for which it waits behind large messages. */
const MAX_BYTES = 16 << 10;
const ENVELOPE_BYTES = '{"handles":[]}'.length;
const PUNCTUATION_BYTES = '"",'.length;
/** A transfer needs a leader to receive its request within 5 s. */
const LEADER_INTERVAL_MS = 2_000;
/** After a member has refused one handle, as for a right that was revoked. */
const REFUSED_INTERVAL_MS = 1_000;

export interface Place {
  readonly hold: number;
  readonly terms: Terms;
  readonly handle: string;
  readonly token: number;
  readonly cluster: string;
  readonly ttlMs: number;
  readonly lease: Lease;
}

interface Upkeep {
  renewAt: number;
  wasAsked: boolean;
  cancelWatchdog(): void;
}

/** When work must stop, by an answer to a request that was sent at `sentAt`. */
export function stopTime(grant: Granted, sentAt: number, graceMs?: number): number {
  return sentAt + grant.valid_seconds * 1000 - (graceMs ?? (grant.ttl_seconds * 1000) / 5);
}

export class Renewer {
  readonly #places = new Map<Place, Upkeep>();
  readonly #lane: Lane;
  readonly #clock: Clock;
  /** The renewals without an answer, the oldest first. */
  readonly #running = new Set<Stop>();
  #changed = new Stop();
  /** The end of the loop's pause. A hold that is due later does not make it look at all holds. */
  #wakesAt = Infinity;
  #isLooping = false;
  /** The link of the latest answer. */
  #served?: Link;
  #tookMs = 0;
  #trouble?: string;

  constructor(
    network: Network,
    private readonly settings: Pick<Settings, "graceMs" | "watchdogMs">,
    private readonly caller: Caller,
    private readonly notify: (notice: Notice) => void,
  ) {
    this.#clock = network.clock;
    const failback = new Failback(network, caller);
    this.#lane = new Lane(network, "renewals", () => this.#firstDeadline(), failback);
  }

  /** The lease of `place` was last renewed at `renewedAt`. */
  add(place: Place, renewedAt: number): void {
    const renewAt = renewedAt + intervalOf(place);
    const upkeep: Upkeep = { renewAt, wasAsked: false, cancelWatchdog: () => {} };
    this.#places.set(place, upkeep);
    this.#watch(place, upkeep);
    if (renewAt < this.#wakesAt) this.#changed.abort();
    if (!this.#isLooping) void this.#loop();
  }

  remove(place: Place): void {
    this.#places.get(place)?.cancelWatchdog();
    this.#places.delete(place);
    if (this.#places.size === 0) this.#changed.abort();
  }

  /** The work of `place` has ended, so it reports no more progress. */
  stopWatchdog(place: Place): void {
    this.#places.get(place)?.cancelWatchdog();
  }

  /** Tells the work to stop, and renews no more. */
  end(place: Place, cause: Cause): void {
    this.remove(place);
    place.lease.end(cause);
    this.notify({ kind: "ended", hold: place.hold });
  }

  #watch(place: Place, upkeep: Upkeep): void {
    const firesAt = place.lease.progressAt + this.settings.watchdogMs;
    if (this.#clock.now() >= firesAt) this.end(place, Cause.Watchdog);
    else if (firesAt < Infinity) {
      upkeep.cancelWatchdog = this.#clock.at(firesAt, () => this.#watch(place, upkeep));
    }
  }

  async #loop(): Promise<void> {
    this.#isLooping = true;
    let isRepetition = false;
    while (this.#places.size > 0) {
      this.#changed = new Stop();
      const dueAt = least([...this.#places.values()].map((it) => it.renewAt));
      if (this.#clock.now() < dueAt) {
        isRepetition = false;
        this.#wakesAt = dueAt;
        await pauseUntil(this.#clock, dueAt, this.#changed);
        this.#wakesAt = Infinity;
        continue;
      }
      // It rejects only at a change, after which the loop looks again.
      const link = await this.#lane.link(this.#changed).catch(() => undefined);
      if (!link) continue;
      await this.#round(link, isRepetition);
      isRepetition = true;
    }
    this.#isLooping = false;
  }

  /** Returns when the renewal is answered, has failed, or is late. A late one continues. */
  async #round(link: Link, isRepetition: boolean): Promise<void> {
    const now = this.#clock.now();
    // Behind a proxy, some requests of each round may reach a member that hangs.
    const chosen = [...this.#places].filter(([, it]) => !isRepetition || it.renewAt <= now);
    const places = chosen.map(([place]) => place);
    if (!places[0]) return;
    const usual = renewalPatience(places[0].ttlMs, this.#tookMs);
    const patience = isRepetition ? Math.min(usual, this.#lane.hedgingDelay()) : usual;
    if (await isDoneBy(this.#clock, now + patience, this.#renew(link, places))) return;
    this.#fail(link, { kind: "failure", text: "a renewal is unanswered" }, patience);
  }

  async #renew(link: Link, places: Place[]): Promise<void> {
    const stop = new Stop();
    const [oldest] = this.#running;
    if (this.#running.size >= MAX_HEDGED) oldest?.abort();
    this.#running.add(stop);
    const cancelTimer = this.#clock.at(this.#clock.now() + ATTEMPT_MS, () => stop.abort());
    await Promise.all(batchesOf(places).map((it) => this.#renewBatch(link, it, stop)));
    cancelTimer();
    this.#running.delete(stop);
  }

  async #renewBatch(link: Link, places: Place[], signal: Stop): Promise<void> {
    const sentAt = this.#clock.now();
    const request = { path: "/v1/locks/renew", body: { handles: places.map((it) => it.handle) } };
    const verdict = await this.caller.send(link, request, signal);
    if (verdict.kind === "failure") return this.#fail(link, verdict);
    const answers = verdict.kind === "answer" ? verdict.body.holds : undefined;
    if (answers?.length !== places.length) {
      const text =
        verdict.kind === "refusal" ? verdict.error.message : "the response is incomplete";
      return this.#fail(link, { kind: "failure", text });
    }
    this.#tookMs = this.#clock.now() - sentAt;
    this.#lane.noteService(link, this.#tookMs);
    let trouble: string | undefined;
    for (const [index, answer] of answers.entries()) {
      const place = places[index] as Place;
      const upkeep = this.#places.get(place);
      if (!upkeep) continue;
      if (!("error" in answer)) this.#confirm(place, upkeep, answer, sentAt);
      else if (answer.error === "lost") this.end(place, Cause.Gone);
      else {
        upkeep.renewAt = this.#clock.now() + REFUSED_INTERVAL_MS;
        trouble = answer.message;
      }
    }
    if (this.#served && link !== this.#served) this.#renewEarly(places);
    this.#served = link;
    this.#report(trouble);
    this.#changed.abort();
  }

  #confirm(place: Place, upkeep: Upkeep, grant: Granted, sentAt: number): void {
    place.lease.extend(this.#clock.now(), stopTime(grant, sentAt, this.settings.graceMs));
    upkeep.renewAt = Math.max(upkeep.renewAt, sentAt + intervalOf(place));
    if (!grant.asked || upkeep.wasAsked) return;
    upkeep.wasAsked = true;
    this.notify({ kind: "asked", hold: place.hold, ask: grant.asked });
  }

  /** Clients that have found a member at the same moment would otherwise renew in step. */
  #renewEarly(places: Place[]): void {
    const [now, share] = [this.#clock.now(), Math.random()];
    for (const place of places) {
      const upkeep = this.#places.get(place);
      if (upkeep) upkeep.renewAt = Math.min(upkeep.renewAt, now + share * intervalOf(place));
    }
  }

  #fail(link: Link, failure: Failure, silentMs?: number): void {
    this.#lane.noteFailure(link, failure, silentMs);
    this.#report(this.#lane.failure?.text);
  }

  #report(trouble: string | undefined): void {
    if (trouble !== this.#trouble) this.notify({ kind: "trouble", text: trouble });
    this.#trouble = trouble;
  }

  #firstDeadline(): number {
    const now = this.#clock.now();
    return least([...this.#places.keys()].map((it) => it.lease.stopAt).filter((it) => it > now));
  }
}

function batchesOf(places: Place[]): Place[][] {
  const batches: Place[][] = [];
  let batch: Place[] = [];
  let roomBytes = 0;
  for (const place of places) {
    // A handle is ASCII.
    const bytes = place.handle.length + PUNCTUATION_BYTES;
    if (bytes > roomBytes || batch.length === MAX_HANDLES) {
      batch = [];
      batches.push(batch);
      roomBytes = MAX_BYTES - ENVELOPE_BYTES;
    }
    batch.push(place);
    roomBytes -= bytes;
  }
  return batches;
}

function intervalOf({ terms, ttlMs }: Place): number {
  return Math.min(timed(ttlMs) / 4, terms.value === undefined ? Infinity : LEADER_INTERVAL_MS);
}

function least(times: number[]): number {
  return times.reduce((one, other) => Math.min(one, other), Infinity);
}
