// Remembers the members that have stalled, so that a client stays away from one that does so again
// and again. This file has no I/O.

/** The time doubles with each stall, and starts anew after the longest one without any. */
const AVOIDANCE_MS = { least: 30_000, most: 600_000 };

export class Stalls {
  /** Each lane leaves a member that another has found stalled. `refuge` has answered instead. */
  readonly listeners = new Set<(endpoint: string, refuge: string) => void>();
  readonly #latest = new Map<string, { at: number; avoidanceMs: number }>();
  #anyAt = -Infinity;

  /** Without `endpoint`, the member is one behind a proxy. */
  note(endpoint: string | undefined, refuge: string, now: number): void {
    this.#anyAt = now;
    if (!endpoint) return;
    const earlier = this.#latest.get(endpoint);
    const repeats = earlier && now < earlier.at + AVOIDANCE_MS.most;
    const avoidanceMs = repeats ? 2 * earlier.avoidanceMs : AVOIDANCE_MS.least;
    this.#latest.set(endpoint, { at: now, avoidanceMs: Math.min(avoidanceMs, AVOIDANCE_MS.most) });
    for (const listener of this.listeners) listener(endpoint, refuge);
  }

  isAvoided(endpoint: string, now: number): boolean {
    const stall = this.#latest.get(endpoint);
    return stall !== undefined && now < stall.at + stall.avoidanceMs;
  }

  isRecent(now: number): boolean {
    return now < this.#anyAt + AVOIDANCE_MS.least;
  }
}
