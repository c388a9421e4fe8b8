// The updates of a prefix, an election or a group, through all outages.

import { backgroundClock, systemClock as clock, pauseUntil } from "./clock.js";
import type { Engine } from "./engine.js";
import { messageOf, PermissionDenied, Refused, Unavailable, Unsupported } from "./errors.js";
import type { News, Subscription } from "./messages.js";
import { anyOf, onAbort, type Signal, type Stop } from "./stop.js";

/** A failure that lasts is logged this often. */
const REPORT_MS = 60_000;
/** A refusal lasts until an operator acts, and checking a password is expensive. */
const REFUSED_PAUSE_MS = 5_000;

export interface Topic extends Omit<Subscription, "id"> {
  /** The keys that it reads, for messages. */
  prefix: string;
  /** Whether the process may exit while it waits. */
  isBackground?: boolean;
}

export class Feed {
  /** Aborts with the signal, at a close, or by `close()`. */
  readonly ended: Stop;
  /** Why it could last not be read. */
  trouble?: string;
  /** Whether it keeps trying after any refusal, such as a missing right. */
  isPersistent = false;
  readonly #id: number;
  #reportedAt = -Infinity;

  constructor(
    private readonly engine: Engine,
    private readonly topic: Topic,
    signal?: Signal,
  ) {
    const [ended, forget] = anyOf(signal, engine.closing);
    [this.ended, this.#id] = [ended, engine.nextNumber()];
    onAbort(ended, () => {
      forget();
      void engine.bridge.finish("cancel", this.#id);
    });
  }

  async next(): Promise<News> {
    const { bridge } = this.engine;
    const { subject, skipsBacklog, isBackground, prefix } = this.topic;
    const subscription = { id: this.#id, subject, skipsBacklog };
    for (;;) {
      this.ended.throwIfAborted();
      try {
        const news = await bridge[isBackground ? "callInBackground" : "call"]("next", subscription);
        this.ended.throwIfAborted();
        return news;
      } catch (cause) {
        this.ended.throwIfAborted();
        const right = `${messageOf(cause)}: the user needs read on the prefix "${prefix}"`;
        await this.#outlast(
          cause instanceof PermissionDenied ? new PermissionDenied(right) : cause,
        );
      }
    }
  }

  close(): void {
    this.ended.abort();
  }

  async #outlast(error: unknown): Promise<void> {
    const passes =
      error instanceof Unavailable || (error instanceof Refused && !(error instanceof Unsupported));
    if (!passes && !this.isPersistent) throw error;
    this.trouble = messageOf(error);
    if (clock.now() >= this.#reportedAt + REPORT_MS) {
      this.#reportedAt = clock.now();
      const text = `cannot read the prefix "${this.topic.prefix}" (retrying): ${this.trouble}`;
      this.engine.log("cannot_watch", text);
    }
    if (error instanceof Unavailable) return;
    const timers = this.topic.isBackground ? backgroundClock : clock;
    await pauseUntil(timers, clock.now() + REFUSED_PAUSE_MS, this.ended);
  }
}
