// Keeps published keys present, on the session's lease.
//
// A sweep reads the keys in batches, and writes those that are missing or outdated, on the condition
// that they have not changed since. The writes of a published key take turns, and they are numbered, so a
// late restoration undoes no later write of this client.

import { pauseUntil } from "../clock.js";
import { messageOf, OutcomeUnknown, Unauthenticated, Unavailable } from "../errors.js";
import type { Pair, TxnResponse } from "../proto.js";
import { Stop } from "../stop.js";
import { decodeKey, encodeKey } from "../text.js";
import type { Tools } from "./locks.js";
import type { Writer } from "./writer.js";

/** A client with few keys then reads about as often as it renews. */
const SWEEP_PAUSE_MS = 3_000;
/** It follows each batch that wrote nothing, so the load does not grow with the number of keys. */
const BATCH_PAUSE_MS = 250;
/** A batch fits a member's default limits for a transaction, and a slow link. */
const BATCH = { keys: 100, bytes: 128 << 10 };

interface Publication {
  value: string;
  /** The lease with which this client has last written the key. */
  lease: string;
  /** Whether the cluster may have another value of this client, after a write in doubt. */
  isDoubted: boolean;
  /** The lease of the rival that was last logged. */
  rival?: string;
}

export class Publisher {
  readonly #published = new Map<string, Publication>();
  /** The end of the latest write that waits or runs for each key. */
  readonly #turns = new Map<string, Promise<unknown>>();
  readonly #stop = new Stop();
  #isSweeping = false;
  /** The refusals of the previous sweep and of this one. One that lasts is logged once. */
  #refusals = { before: new Set<string>(), now: new Set<string>() };

  constructor(
    private readonly tools: Tools,
    private readonly writer: Writer,
  ) {}

  get hasKeys(): boolean {
    return this.#published.size > 0;
  }

  /** A closing client must not restore the keys that end with its session. */
  stop(): void {
    this.#stop.abort();
  }

  keysUnder(prefix: string): string[] {
    return [...this.#published.keys(), ...this.#turns.keys()].filter((it) => it.startsWith(prefix));
  }

  publish(key: string, value: string): Promise<void> {
    const endAt = this.#endAt();
    return this.#inTurn([key], () => this.#publish(key, value, endAt));
  }

  /** Runs a write, which ends the publication of its keys if it is applied or in doubt. */
  overwrite<T>(keys: string[], write: () => Promise<T>, isApplied = (_: T) => true): Promise<T> {
    if (!keys.some((it) => this.#published.has(it) || this.#turns.has(it))) return write();
    return this.#inTurn(keys, async () => {
      let mayApply = false;
      try {
        const answer = await write();
        mayApply = isApplied(answer);
        return answer;
      } catch (error) {
        mayApply = error instanceof OutcomeUnknown;
        throw error;
      } finally {
        if (mayApply) for (const key of keys) this.#published.delete(key);
      }
    });
  }

  /** A write in doubt counts as applied, so no sweep brings an older value back. */
  async #publish(key: string, value: string, endAt: number): Promise<void> {
    const { session } = this.tools.requests;
    const lease = await session.attached(endAt);
    const remember = (isDoubted: boolean) => {
      this.#published.set(key, { value, lease, isDoubted });
      if (!this.#isSweeping) void this.#keepPresent();
    };
    try {
      await this.#write("/v3/kv/put", { key: encodeKey(key), value, lease }, endAt);
      // A write without a number that is still in doubt may land later.
      remember(this.#published.get(key)?.isDoubted ?? false);
    } catch (error) {
      if (error instanceof OutcomeUnknown) remember(true);
      const hasEnded =
        messageOf(error).endsWith("lease not found") && !(error instanceof Unavailable);
      if (!hasEnded || !(await session.changes.until(() => session.lease !== lease, endAt)))
        throw error;
      await this.#publish(key, value, endAt);
    }
  }

  async #keepPresent(): Promise<void> {
    const { clock, requests } = this.tools;
    const { session } = requests;
    this.#isSweeping = true;
    while (this.hasKeys && !this.#stop.aborted) {
      const { lease } = session;
      const isReplaced = () => session.lease !== lease && session.lease !== "";
      await session.changes.until(isReplaced, clock.now() + SWEEP_PAUSE_MS, this.#stop);
      this.#refusals = { before: this.#refusals.now, now: new Set() };
      try {
        for (const batch of this.#batches()) await this.#check(batch);
      } catch (error) {
        // The lanes log outages.
        if (!(error instanceof Unavailable)) this.#report("the keys", error);
      }
    }
    this.#isSweeping = false;
  }

  #batches(): string[][] {
    const batches: string[][] = [];
    let [batch, roomBytes] = [[] as string[], 0];
    for (const [key, { value }] of this.#published) {
      const bytes = key.length + value.length;
      if (bytes > roomBytes || batch.length === BATCH.keys) {
        [batch, roomBytes] = [[], BATCH.bytes];
        batches.push(batch);
      }
      batch.push(key);
      roomBytes -= bytes;
    }
    return batches;
  }

  /** Halves a batch that is refused, so that one key cannot keep the others away. */
  async #check(keys: string[]): Promise<void> {
    const { clock } = this.tools;
    if (this.#stop.aborted) return;
    try {
      if (await this.#reconcile(keys)) return;
    } catch (error) {
      if (error instanceof Unavailable || error instanceof Unauthenticated) throw error;
      const half = Math.floor(keys.length / 2);
      if (half === 0) this.#report(`"${keys[0]}"`, error);
      else for (const part of [keys.slice(0, half), keys.slice(half)]) await this.#check(part);
    }
    await pauseUntil(clock, clock.now() + BATCH_PAUSE_MS, this.#stop);
  }

  /** Returns whether any key had to be written. The read itself delays no write. */
  async #reconcile(keys: string[]): Promise<boolean> {
    const { session } = this.tools.requests;
    const lease = await session.attached(this.#endAt());
    const before = new Map(keys.map((it) => [it, this.#published.get(it)]));
    const found = await this.#read(keys, lease);
    if (!found) return false;
    return this.#inTurn(keys, async () => {
      const restored: Publication[] = [];
      const success = keys.flatMap((name) => {
        const [publication, pair] = [this.#published.get(name), found.get(name)];
        const isSame = publication && publication === before.get(name);
        if (!isSame || !this.#isDue(name, publication, pair, lease)) return [];
        restored.push(publication);
        const key = encodeKey(name);
        const compare = [{ key, target: "MOD", mod_revision: pair?.mod_revision ?? 0 }];
        const put = { request_put: { key, value: publication.value, lease } };
        return { request_txn: { compare, success: [put] } };
      });
      if (success.length === 0 || this.#stop.aborted || lease !== session.lease) return false;
      await this.#write("/v3/kv/txn", { success });
      for (const publication of restored) publication.lease = lease;
      return true;
    });
  }

  /** Returns nothing if all keys are as they should be. */
  async #read(keys: string[], lease: string): Promise<Map<string, Pair> | undefined> {
    const isDoubted = keys.some((it) => this.#published.get(it)?.isDoubted);
    const reads = keys.map((it) => ({ request_range: { key: encodeKey(it) } }));
    const compare = keys.map((it) => ({ key: encodeKey(it), target: "LEASE", lease }));
    const body = isDoubted ? { success: reads } : { compare, failure: reads };
    const request = () => ({ path: "/v3/kv/txn", body });
    const answer = await this.tools.caller.call({ request, endAt: this.#endAt() });
    const { succeeded, responses = [] } = answer.body as TxnResponse;
    if (succeeded && !isDoubted) return undefined;
    const pairs = responses.flatMap((it) => it.response_range?.kvs ?? []);
    return new Map(pairs.map((it) => [decodeKey(it.key), it]));
  }

  #isDue(key: string, publication: Publication, pair: Pair | undefined, lease: string): boolean {
    if (!pair) return true;
    const { lease: owner = "0", value = "" } = pair;
    if (owner === lease) return publication.isDoubted && value !== publication.value;
    if (owner === publication.lease) return true;
    if (owner !== publication.rival) {
      const text = `another client has written the published key "${key}"`;
      this.tools.log(
        "rival",
        `${text}: this client restores its value only when the key is missing`,
      );
    }
    publication.rival = owner;
    return false;
  }

  #write(path: string, body: object, endAt = this.#endAt()): Promise<unknown> {
    return this.writer.write({ request: () => ({ path, body }), endAt });
  }

  #endAt(): number {
    return this.tools.clock.now() + this.tools.settings.timeoutMs;
  }

  #inTurn<T>(keys: string[], write: () => Promise<T>): Promise<T> {
    const result = Promise.all(keys.map((it) => this.#turns.get(it))).then(write);
    const turn: Promise<unknown> = Promise.allSettled([result]).then(() => {
      for (const key of keys) if (this.#turns.get(key) === turn) this.#turns.delete(key);
    });
    for (const key of keys) this.#turns.set(key, turn);
    return result;
  }

  #report(what: string, error: unknown): void {
    const text = `cannot keep ${what} published: ${messageOf(error)}`;
    const { before, now } = this.#refusals;
    if (!before.has(text) && !now.has(text)) this.tools.log("unpublished", text);
    now.add(text);
  }
}
