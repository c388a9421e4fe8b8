// Watches and views: the keys with a prefix, each change in turn or only the newest state.

import { Changes } from "./changes.js";
import { backgroundClock, systemClock as clock, isDoneBy } from "./clock.js";
import type { Engine } from "./engine.js";
import { Closed, Unavailable } from "./errors.js";
import { Feed } from "./feed.js";
import { checked } from "./keys.js";
import { type News, STALE_MS } from "./messages.js";
import type { CallOptions, ViewOptions } from "./options.js";
import type { FollowResponse } from "./proto.js";
import { expectTime } from "./settings.js";
import { SortedMap } from "./sorted-map.js";
import { onAbort } from "./stop.js";
import { decodeKey, decodeValue, encodeKey } from "./text.js";

/** It outlasts an election, and suffices for megabytes of keys. */
const LOAD_MS = 30_000;

/** One state of the keys with a prefix. It never changes, so do not write into its buffers. */
export interface Snapshot {
  /** All keys in order, with their values. */
  readonly values: ReadonlyMap<string, Buffer>;
  /** The revision at which the cluster had this state. */
  readonly revision: number;
  /** Whether no member has confirmed the state for 7 s, or the view is closed. */
  readonly stale: boolean;
}

export interface Update extends Snapshot {
  /** The keys that were written since the previous update. `null` is a deleted key. */
  readonly changes: ReadonlyMap<string, Buffer | null>;
}

/**
 * The newest state of the keys with a prefix. `for await` gets it now and after changes, until the
 * view is closed. Only such a loop keeps the process alive.
 */
export interface View extends AsyncIterable<Snapshot>, Disposable {
  /** Returns at once, also during an outage. It copies nothing. */
  snapshot(): Snapshot;
  /** Stops following. The last state stays, as stale. */
  close(): void;
}

interface Transaction {
  revision: number;
  changes: Map<string, Buffer | null>;
}

export function listingOf(messages: FollowResponse[]): Map<string, Buffer> {
  const events = messages.flatMap((it) => it.events ?? []);
  return new Map(events.map(({ kv }) => [decodeKey(kv?.key), decodeValue(kv?.value)]));
}

export async function* watch(
  engine: Engine,
  prefix: string,
  { signal }: CallOptions,
): AsyncGenerator<Update, never> {
  const feed = new Feed(engine, topicOf(prefix), signal);
  let [values, revision, isLoaded, stale] = [new SortedMap<Buffer>(), 0, false, false];
  try {
    for (;;) {
      const coming = feed.next();
      if (isLoaded && !stale && !(await isDoneBy(clock, clock.now() + STALE_MS, coming))) {
        stale = true;
        reportStale(engine, prefix);
        yield { values, changes: new Map(), revision, stale };
      }
      const transactions = transactionsOf(await coming, values);
      if (stale && transactions.length === 0) transactions.push({ revision, changes: new Map() });
      [isLoaded, stale] = [true, false];
      for (const transaction of transactions) {
        feed.ended.throwIfAborted();
        [values, revision] = [values.with(transaction.changes), transaction.revision];
        yield { ...transaction, values, stale };
      }
    }
  } finally {
    feed.close();
  }
}

export async function openView(
  engine: Engine,
  prefix: string,
  options: ViewOptions,
): Promise<View> {
  const { waitMs = LOAD_MS, signal } = options;
  expectTime("waitMs", waitMs);
  const topic = { ...topicOf(prefix), skipsBacklog: true, isBackground: true };
  const feed = new Feed(engine, topic, signal);
  try {
    const loading = feed.next();
    if (await isDoneBy(clock, clock.now() + waitMs, loading)) {
      return new Mirror(engine, prefix, feed, await loading);
    }
    const cause = feed.trouble ?? engine.status().trouble ?? "no member has responded in time";
    throw new Unavailable(
      `the keys with the prefix "${prefix}" were not loaded in ${waitMs} ms: ${cause}`,
    );
  } catch (error) {
    feed.close();
    throw error;
  }
}

class Mirror implements View {
  readonly #changes = new Changes(clock);
  readonly #closed = new Closed("the view is closed");
  #fresh = { values: new SortedMap<Buffer>(), revision: 0, stale: false };
  #stale: Snapshot = this.#fresh;
  #staleAt = 0;
  #cancelTimer = () => {};

  constructor(
    private readonly engine: Engine,
    private readonly prefix: string,
    private readonly feed: Feed,
    first: News,
  ) {
    this.#apply(first);
    feed.isPersistent = true;
    onAbort(feed.ended, () => {
      this.#cancelTimer();
      this.#changes.notify();
    });
    this.#follow().catch((error) => feed.ended.abort(error));
  }

  /** It reads the clock, so it is right even while the event loop is blocked. */
  snapshot(): Snapshot {
    return this.feed.ended.aborted || clock.now() >= this.#staleAt ? this.#stale : this.#fresh;
  }

  close(): void {
    this.feed.ended.abort(this.#closed);
  }

  [Symbol.dispose](): void {
    this.close();
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<Snapshot, undefined> {
    const { ended } = this.feed;
    for (let seen: Snapshot | undefined; ; yield seen) {
      await this.#changes.until(() => this.snapshot() !== seen, Infinity, ended);
      if (ended.reason === this.#closed) return;
      ended.throwIfAborted();
      seen = this.snapshot();
    }
  }

  async #follow(): Promise<never> {
    for (;;) this.#apply(await this.feed.next());
  }

  #apply(news: News): void {
    const transactions = transactionsOf(news, this.#fresh.values);
    const revision = transactions.at(-1)?.revision;
    if (revision !== undefined) {
      const values = this.#fresh.values.with(transactions.flatMap((it) => [...it.changes]));
      this.#fresh = Object.freeze({ values, revision, stale: false });
      this.#stale = Object.freeze({ values, revision, stale: true });
    }
    this.#staleAt = news.at + STALE_MS;
    this.#cancelTimer();
    this.#cancelTimer = backgroundClock.at(this.#staleAt, () => {
      reportStale(this.engine, this.prefix);
      this.#changes.notify();
    });
    this.#changes.notify();
  }
}

function topicOf(prefix: string) {
  return {
    prefix,
    subject: { prefix: encodeKey(checked("prefix", prefix, { mayBeEmpty: true })) },
  };
}

/** A new listing counts as one transaction, with its differences from `before`. */
function transactionsOf({ messages }: News, before: ReadonlyMap<string, Buffer>): Transaction[] {
  if (messages[0]?.reset) {
    const listing = listingOf(messages);
    const changes = new Map<string, Buffer | null>();
    for (const key of before.keys()) if (!listing.has(key)) changes.set(key, null);
    for (const [key, value] of listing)
      if (!before.get(key)?.equals(value)) changes.set(key, value);
    return [{ revision: Number(messages.at(-1)?.revision), changes }];
  }
  const transactions = new Map<number, Transaction>();
  for (const { type, kv } of messages.flatMap((it) => it.events ?? [])) {
    const revision = Number(kv?.mod_revision);
    const transaction = transactions.get(revision) ?? { revision, changes: new Map() };
    transaction.changes.set(decodeKey(kv?.key), type === "DELETE" ? null : decodeValue(kv?.value));
    transactions.set(revision, transaction);
  }
  return [...transactions.values()];
}

function reportStale(engine: Engine, prefix: string): void {
  engine.log("stale", `the keys with the prefix "${prefix}" may be out of date`);
}
