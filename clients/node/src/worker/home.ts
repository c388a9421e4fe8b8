// The cluster that a client stays with, and the evidence that another one has replaced it.
// This file has no I/O.

import type { Log } from "../messages.js";

/** An address counts for another cluster when it has named only that for so long, and so often. */
const EVIDENCE_MS = 8_000;
const EVIDENCE_ANSWERS = 4;
/** Evidence with a longer gap starts anew, because the old cluster may have answered meanwhile. */
const MAX_GAP_MS = 4_000;
/** The longest pause while that evidence grows, or a proxy could hide the old cluster by chance. */
const INQUIRY_PAUSE_MS = 500;

interface Sighting {
  name: string;
  since: number;
  latest: number;
  answers: number;
}

export class Home {
  /** Each request carries it. It is empty until the census has found the cluster. */
  name = "";
  /** Ends all holds. */
  onReplaced = (): void => {};
  /** The client has followed the other cluster. */
  onChanged = (): void => {};
  readonly #sightings = new Map<string, Sighting>();
  readonly #reported = new Map<string, string>();
  #seenAt = -Infinity;

  constructor(
    private readonly settings: { endpoints: readonly string[] },
    private readonly log: Log,
  ) {}

  /** The cluster has served a request, so it has not been replaced. */
  noteService(): void {
    this.#sightings.clear();
  }

  /** The longest pause before the next question. */
  get maxPauseMs(): number {
    return this.#sightings.size > this.settings.endpoints.length / 2 ? INQUIRY_PAUSE_MS : Infinity;
  }

  /** Logs a foreign member, once for each address. */
  noteForeign(endpoint: string, name: string): string {
    const text = `${endpoint} belongs to another cluster, ${name}, and not to ${this.name}`;
    if (this.#reported.get(endpoint) !== name) this.log("stray_endpoint", text);
    this.#reported.set(endpoint, name);
    return text;
  }

  /** Notes the answer of `endpoint` to the question. Silence and errors have no `name`. */
  noteAnswer(endpoint: string, name: string | undefined, now: number): void {
    if (name === this.name) this.#seenAt = now;
    if (name === this.name || name === undefined) {
      this.#sightings.delete(endpoint);
      return;
    }
    const earlier = this.#sightings.get(endpoint);
    const continues = earlier?.name === name && now - earlier.latest <= MAX_GAP_MS;
    const sighting = continues ? earlier : { name, since: now, latest: now, answers: 0 };
    sighting.latest = now;
    sighting.answers++;
    this.#sightings.set(endpoint, sighting);

    const counts = (it: Sighting) =>
      it.name === name && it.answers >= EVIDENCE_ANSWERS && it.latest - it.since >= EVIDENCE_MS;
    const witnesses = [...this.#sightings.values()].filter(counts);
    if (witnesses.length <= this.settings.endpoints.length / 2) return;
    this.onReplaced();
    if (witnesses.some((it) => it.since <= this.#seenAt)) {
      // A member of the old cluster still answers. Only evidence that is newer may outvote it.
      this.#sightings.clear();
      return;
    }
    this.log("cluster_changed", `the cluster ${name} has replaced ${this.name}`);
    this.name = name;
    this.#sightings.clear();
    this.onChanged();
  }
}
