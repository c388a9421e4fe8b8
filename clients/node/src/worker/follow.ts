// Follows a prefix, a leader or a group. The member lists, resumes and deals with compactions, so this
// only repeats the call with its cursor. It reads on demand, so a slow reader's changes wait in the
// cluster.

import { pauseUntil } from "../clock.js";
import { type News, STALE_MS, type Subscription } from "../messages.js";
import type { FollowResponse } from "../proto.js";
import { onAbort, type Stop } from "../stop.js";
import type { Link } from "./lane.js";
import type { Tools } from "./locks.js";
import { callPause, STABLE_MS } from "./timing.js";
import { type Lines, readLine, type Setback, textOf } from "./wire.js";

/** A member sends a line after each quiet 2 s. */
const SILENCE_MS = 5_000;

interface Stream {
  link: Link;
  lines: Lines;
  beganAt: number;
  close(): void;
}

export class Follower {
  #stream?: Stream;
  #cursor = "";
  #confirmedAt = 0;

  constructor(
    private readonly tools: Pick<Tools, "caller" | "clock" | "settings">,
    private readonly subscription: Omit<Subscription, "id">,
    private readonly signal: Stop,
  ) {
    onAbort(signal, () => this.#drop());
  }

  /** Returns the next update. It fails if no stream has served for the timeout, and can be repeated. */
  async next(): Promise<News> {
    const { caller, clock, settings } = this.tools;
    let failingSince: number | undefined;
    for (;;) {
      if (this.#hasBacklog()) this.#restart();
      const stream =
        this.#stream ?? (await this.#open((failingSince ?? clock.now()) + settings.timeoutMs));
      const update = await this.#read(stream);
      if (Array.isArray(update)) {
        if (!update[0]?.reset && this.#hasBacklog()) continue;
        [this.#cursor, this.#confirmedAt] = [update.at(-1)?.cursor ?? "", clock.now()];
        return { messages: update, at: this.#confirmedAt };
      }
      this.#drop();
      this.signal.throwIfAborted();
      // The next call logs in again, and fails if that is refused.
      if (update.reason !== "UNAUTHENTICATED") {
        if (update.kind === "refusal") throw update.error;
        caller.lane.noteFailure(stream.link, update);
      }
      const now = clock.now();
      failingSince ??= now;
      if (now >= failingSince + settings.timeoutMs) throw caller.timeoutError(textOf(update));
      if (now < stream.beganAt + STABLE_MS) {
        await pauseUntil(clock, now + callPause(now - failingSince), this.signal);
      }
    }
  }

  /** A stream does not say where its backlog ends, so a stale view would seem fresh too early. */
  #hasBacklog(): boolean {
    const isStale = this.tools.clock.now() >= this.#confirmedAt + STALE_MS;
    return isStale && this.#cursor !== "" && this.subscription.skipsBacklog === true;
  }

  #restart(): void {
    this.#drop();
    this.#cursor = "";
  }

  async #open(endAt: number): Promise<Stream> {
    const { caller, clock } = this.tools;
    const body = { ...this.subscription.subject, cursor: this.#cursor };
    const request = () => ({ path: "/holdfast.v1.Changes/Follow", body, isStream: true });
    const answer = await caller.call({ request, endAt, signal: this.signal });
    const { link, lines } = answer as Required<typeof answer>;
    const forget = onAbort(link.stalled, () => lines.close());
    const close = () => {
      forget();
      lines.close();
    };
    this.#stream = { link, lines, close, beganAt: clock.now() };
    if (this.signal.aborted) close();
    return this.#stream;
  }

  /** Returns the messages of one update, or why the stream has ended. */
  async #read({ link, lines }: Stream): Promise<FollowResponse[] | Setback> {
    const { caller, clock } = this.tools;
    let [bytes, heardAt, cancelTimer] = [lines.bytes, clock.now(), () => {}];
    // A long line on a slow link is no silence.
    const listen = () => {
      if (lines.bytes !== bytes) [bytes, heardAt] = [lines.bytes, clock.now()];
      if (clock.now() >= heardAt + SILENCE_MS) {
        caller.lane.noteFailure(
          link,
          { kind: "failure", text: "it is silent" },
          { isSilent: true },
        );
        lines.close();
      } else cancelTimer = clock.at(clock.now() + SILENCE_MS / 10, listen);
    };
    listen();
    try {
      for (let messages: FollowResponse[] = []; ; ) {
        const line = await readLine<FollowResponse>(lines);
        if (line.kind !== "line") return line;
        if (line.message.reset) messages = [];
        messages.push(line.message);
        if (!line.message.more) return messages;
      }
    } finally {
      cancelTimer();
    }
  }

  #drop(): void {
    this.#stream?.close();
    this.#stream = undefined;
  }
}
