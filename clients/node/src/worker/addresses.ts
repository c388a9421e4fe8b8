// Follows the addresses of a name with few questions to the name server, which a whole fleet shares.

import type { Network } from "./lane.js";

/** The interval doubles after each unchanged answer. */
const INTERVAL_MS = { least: 15_000, most: 300_000 };

export class Addresses {
  #answer = "";
  #hadSeveral = false;
  #intervalMs = INTERVAL_MS.least;
  #dueAt = 0;

  constructor(
    private readonly network: Pick<Network, "clock" | "names">,
    private readonly endpoint: string,
  ) {}

  /** Returns the addresses, after a look-up if the name has had several and one is due. */
  async get(): Promise<string[]> {
    const { clock, names } = this.network;
    // New connections look the name up too.
    const known = this.#note(names.known(this.endpoint));
    if (!this.#hadSeveral || clock.now() < this.#dueAt) return known;
    this.#schedule(Math.min(2 * this.#intervalMs, INTERVAL_MS.most));
    return this.#note(await names.lookUp(this.endpoint));
  }

  #note(addresses: string[]): string[] {
    const answer = addresses.toSorted().join();
    if (answer !== this.#answer) this.#schedule(INTERVAL_MS.least);
    this.#answer = answer;
    this.#hadSeveral ||= addresses.length > 1;
    return addresses;
  }

  #schedule(intervalMs: number): void {
    this.#intervalMs = intervalMs;
    this.#dueAt = this.network.clock.now() + intervalMs;
  }
}
