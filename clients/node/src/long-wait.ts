// Warns once of a wait that lasts long, so that two such lines in a log show a deadlock.
//
// The answer to each poll names the holder, so this makes no requests.

import type { Clock } from "./clock.js";
import type { Hold } from "./hold.js";
import type { Holder, Log, Wish } from "./messages.js";

const LONG_MS = 30_000;

type Own = Pick<Hold, "name" | "isWorking">;

export class LongWait {
  /** Call it when the wait is over. */
  readonly end: () => void;
  #holder?: Holder;

  /** `outer` are the caller's own holds, and `site` names its place in the source. */
  constructor(
    clock: Clock,
    log: Log,
    { terms, waitMs }: Pick<Wish, "terms" | "waitMs">,
    private readonly outer: Own[],
    private readonly site: () => string | undefined,
  ) {
    const warn = () => log("waiting", this.#describe(terms.name));
    // A wait that ends by then names the holder in its error.
    this.end = waitMs > LONG_MS ? clock.at(clock.now() + LONG_MS, warn) : () => {};
  }

  noteHolder(holder: Holder | undefined): void {
    this.#holder = holder;
  }

  #describe(name: string): string {
    const holder = this.#holder;
    const parts = [
      `still waiting for lock "${name}" after ${LONG_MS / 1000} s`,
      holder ? `it is held by ${holder.owner} (token ${holder.token})` : "its holder is unknown",
    ];
    const own = this.outer.filter((it) => it.isWorking);
    const names = own.map((it) => `"${it.name}"`);
    if (names.length > 0) parts.push(`this caller holds ${names.join(", ")}`);
    const site = this.site();
    if (site) parts.push(`it asked at ${site}`);
    return parts.join("; ");
  }
}
