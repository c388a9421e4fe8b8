// Returns the session to the client's preferred member. Without that, a few restarts would gather
// all clients on one member, whose failure then costs locks. Other calls stay with a member
// that answers.
//
// The preferred member is the first of the shuffled endpoints, or one of a name's addresses. Fewer
// than three may be proxies, which choose the member themselves.

import { createHash } from "node:crypto";
import { isIP } from "node:net";
import { Stop } from "../stop.js";
import { Addresses } from "./addresses.js";
import type { Caller } from "./caller.js";
import { type Link, linkOf, type Network } from "./lane.js";
import { LEAST_DIRECT_ADDRESSES, promptAnswer, timed } from "./timing.js";
import { clusterOf, QUESTION } from "./wire.js";

/** The pause doubles with each attempt that is not refused, for a member that is slow or flaps. */
const PAUSE_MS = { least: 5_000, most: 300_000 };
/** The clients of a restarted member return over this time. */
const SPREAD_MS = 30_000;
/** So long at the preferred member resets the pause. */
const STABLE_MS = 60_000;
const MAX_ATTEMPT_MS = 5_000;

export class Failback {
  readonly #salt = String(Math.random());
  readonly #addresses: Addresses;
  #pauseMs = PAUSE_MS.least;
  #movedAt = 0;
  #dueAt = Infinity;
  #isRunning = false;

  constructor(
    private readonly network: Network,
    private readonly caller: Pick<Caller, "probe">,
  ) {
    this.#addresses = new Addresses(network, network.settings.endpoints[0] as string);
  }

  /** The session has a new link. */
  noteMove(): void {
    this.#movedAt = this.network.clock.now();
    this.#schedule();
  }

  /**
   * Call it when `present` has confirmed a renewal in `tookMs`, so that the holds have most time. If an attempt is
   * due, it returns a link on which the preferred member has promptly served one too.
   */
  async attempt(present: Link, tookMs: number): Promise<Link | undefined> {
    const { clock, settings } = this.network;
    const isCalm = tookMs <= promptAnswer(settings.ttlMs);
    if (settings.isListed || this.#isRunning || !isCalm || clock.now() < this.#dueAt) return;
    this.#isRunning = true;
    try {
      const link = await this.#dialPreferred(present);
      if (link && (await this.#serves(link))) return link;
      if (link) link.connection.retire();
      else if (clock.now() >= this.#movedAt + STABLE_MS) this.#pauseMs = PAUSE_MS.least;
    } finally {
      this.#isRunning = false;
      this.#schedule();
    }
  }

  /** Returns nothing if `present` leads there, or if no member is preferred. */
  async #dialPreferred(present: Link): Promise<Link | undefined> {
    const { clock, dial, settings, stalls } = this.network;
    const endpoint = settings.endpoints[0] as string;
    let address: string | undefined;
    if (settings.endpoints.length < LEAST_DIRECT_ADDRESSES) {
      const used = present.connection.address ?? "";
      // The other family may be unreachable.
      const addresses = (await this.#addresses.get()).filter((it) => isIP(it) === isIP(used));
      if (addresses.length < LEAST_DIRECT_ADDRESSES) return;
      address = addresses.reduce((one, other) =>
        this.#rank(one) < this.#rank(other) ? one : other,
      );
      if (address === used) return;
    } else if (endpoint === present.endpoint || stalls.isAvoided(endpoint, clock.now())) return;
    return linkOf(endpoint, dial(endpoint, address));
  }

  async #serves(link: Link): Promise<boolean> {
    const { clock, home, settings } = this.network;
    const over = new Stop();
    const endAt = clock.now() + Math.min(timed(settings.ttlMs) / 4, MAX_ATTEMPT_MS);
    const cancelTimer = clock.at(endAt, () => over.abort());
    // A member that is away needs no report, because the present one serves.
    const name = await link.connection.send(QUESTION, over).then(clusterOf, () => undefined);
    const sentAt = clock.now();
    const isServed = name === home.name && (await this.caller.probe(link, over));
    cancelTimer();
    if (isServed || over.aborted) this.#pauseMs = Math.min(2 * this.#pauseMs, PAUSE_MS.most);
    return isServed && clock.now() - sentAt <= promptAnswer(settings.ttlMs);
  }

  /** It depends neither on the order of the addresses nor on the others. */
  #rank(address: string): string {
    return createHash("sha256").update(this.#salt).update(address).digest("hex");
  }

  #schedule(): void {
    this.#dueAt = this.network.clock.now() + this.#pauseMs + Math.random() * SPREAD_MS;
  }
}
