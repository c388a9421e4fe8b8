// Reports the holds that this client has given up by its own clock, once they have left their queues.
//
// The cluster would otherwise record them as released. A whole fleet may report after an outage, so a
// client makes one call at a time, on the connection of its session, and soon gives up.

import { pauseUntil } from "../clock.js";
import type { Parting } from "../messages.js";
import { Stop } from "../stop.js";
import { encodeKey } from "../text.js";
import type { Tools } from "./locks.js";
import type { Ticket } from "./requests.js";

/** As many as a session has queue entries. Further ones are not reported. */
const MAX_WAITING = 10_000;
/** The member's limit for one call. */
const MAX_HOLDS = 256;
const ATTEMPTS = 3;
const PAUSE_MS = 1_000;
const ATTEMPT_MS = 10_000;

export class Losses {
  /** Resolves when nothing waits to be reported. It never rejects. */
  idle = Promise.resolve();
  readonly #waiting: object[] = [];
  readonly #reported = new WeakSet<Ticket>();
  #isSending = false;

  constructor(private readonly tools: Tools) {}

  add(ticket: Ticket, lost: NonNullable<Parting["lost"]>): void {
    const { claims, cluster, token } = ticket;
    // Another cluster could have given out the same token.
    if (this.#reported.has(ticket) || cluster !== this.tools.requests.session.cluster) return;
    this.#reported.add(ticket);
    if (this.#waiting.length >= MAX_WAITING) return;
    const cause = lost.toUpperCase();
    this.#waiting.push(...claims.map((it) => ({ name: encodeKey(it.name), token, cause })));
    if (!this.#isSending) this.idle = this.#sendAll();
  }

  async #sendAll(): Promise<void> {
    this.#isSending = true;
    while (this.#waiting.length > 0) {
      // The application has logged each loss. Only the cluster's history then lacks it.
      if (!(await this.#send(this.#waiting.splice(0, MAX_HOLDS)))) this.#waiting.length = 0;
    }
    this.#isSending = false;
  }

  async #send(holds: object[]): Promise<boolean> {
    const { caller, clock, requests } = this.tools;
    const { session } = requests;
    const { cluster } = session;
    const request = { path: "/holdfast.v1.Losses/Report", body: { holds } };
    for (let attempt = 0; attempt < ATTEMPTS; attempt++) {
      if (attempt > 1) await pauseUntil(clock, clock.now() + PAUSE_MS);
      const link = session.channel?.openWay() ?? session.link;
      if (!link || session.cluster !== cluster) break;
      const stop = new Stop();
      const cancelTimer = clock.at(clock.now() + ATTEMPT_MS, () => stop.abort());
      const verdict = await caller.send(link, request, stop);
      cancelTimer();
      if (verdict.kind === "answer") return true;
    }
    return false;
  }
}
