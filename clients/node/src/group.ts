// Groups. A member holds a read lock with its id as the value, and the cluster divides the shards.

import { randomBytes } from "node:crypto";
import { hostname } from "node:os";
import { Changes } from "./changes.js";
import { systemClock as clock } from "./clock.js";
import type { Engine } from "./engine.js";
import { Closed, Unavailable } from "./errors.js";
import { Feed } from "./feed.js";
import { checked } from "./keys.js";
import { SHARED } from "./messages.js";
import type { GroupOptions } from "./options.js";
import { expect } from "./settings.js";
import { anyOf, onAbort, type Stop } from "./stop.js";
import { termsOf } from "./terms.js";
import { bytesOfKey, decodeKey, encodeKey } from "./text.js";

const MAX_ID_BYTES = 1024;

/**
 * This process as a member of a group, which it joins again after each loss. `for await` gets `members`
 * now and after each change. It keeps the process alive until it leaves.
 */
export interface Group extends AsyncIterable<readonly string[]>, AsyncDisposable {
  /** This member's id. */
  readonly member: string;
  /** The sorted ids of the living members, as last reported. */
  readonly members: readonly string[];
  leave(): Promise<void>;
}

export class Membership {
  readonly id: number;
  readonly member: string;
  readonly ids = new Set<string>();
  /** Aborting it leaves the group. So do the signal, a close and a refusal. */
  readonly ended: Stop;
  /** Resolves when it has left. */
  readonly left: Promise<void>;
  readonly feed: Feed;

  /** Without a `count` of shards, it is a plain member. */
  constructor(engine: Engine, group: string, options: GroupOptions, count = 0) {
    const { member = `${hostname()}:${process.pid}:${randomBytes(4).toString("hex")}` } = options;
    const value = bytesOfKey(checked("member", member));
    expect(value.length <= MAX_ID_BYTES, `the member must have at most ${MAX_ID_BYTES} bytes`);
    const name = `${checked("group", group)}/${count > 0 ? "workers" : "members"}`;
    const terms = termsOf(name, { limit: SHARED, weight: count + 1, value }, "member");
    const [ended, forget] = anyOf(options.signal, engine.draining);
    ended.throwIfAborted();
    [this.id, this.member, this.ended] = [engine.nextNumber(), member, ended];
    this.left = engine.bridge.call("join", this.id, terms).catch((error) => ended.abort(error));
    engine.track(this.left);
    onAbort(ended, () => {
      forget();
      void engine.bridge.finish("cancel", this.id);
    });
    const share = count > 0 && { member: encodeKey(member), shards: count };
    const subject = { group: { name: encodeKey(group), ...share } };
    this.feed = new Feed(engine, { prefix: `${group}/`, subject }, ended);
  }

  /** Waits for the next change of the group, and returns the shards of this member. */
  async next(): Promise<Set<number>> {
    for (;;) {
      const { messages } = await this.feed.next();
      if (!messages.some((it) => it.group || it.reset)) continue;
      if (messages[0]?.reset) this.ids.clear();
      for (const { group } of messages) {
        for (const id of group?.left ?? []) this.ids.delete(decodeKey(id));
        for (const id of group?.joined ?? []) this.ids.add(decodeKey(id));
      }
      return new Set(messages.at(-1)?.group?.shards);
    }
  }
}

export async function joinGroup(
  engine: Engine,
  name: string,
  options: GroupOptions,
): Promise<Group> {
  const group = new Roll(new Membership(engine, name, options));
  if (await group.isJoinedBy(clock.now() + engine.settings.timeoutMs)) return group;
  const cause = engine.status().trouble ?? "the member is not listed";
  await group.leave();
  throw new Unavailable(`cannot join the group ${name} in time: ${cause}`);
}

class Roll implements Group {
  readonly member: string;
  members: readonly string[] = [];
  readonly #membership: Membership;
  readonly #changes = new Changes(clock);
  readonly #gone = new Closed("this member has left the group");

  constructor(membership: Membership) {
    this.#membership = membership;
    this.member = membership.member;
    this.#follow().catch((error) => membership.ended.abort(error));
  }

  async isJoinedBy(endAt: number): Promise<boolean> {
    const { ended, ids, left } = this.#membership;
    const isJoined = await this.#changes.until(() => ids.has(this.member), endAt, ended);
    if (ended.aborted) await left;
    ended.throwIfAborted();
    return isJoined;
  }

  async leave(): Promise<void> {
    this.#membership.ended.abort(this.#gone);
    await this.#membership.left;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.leave();
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<readonly string[], undefined> {
    const { ended } = this.#membership;
    for (let seen: readonly string[] | undefined; ; yield seen) {
      await this.#changes.until(() => this.members !== seen, undefined, ended);
      if (ended.reason === this.#gone) return;
      ended.throwIfAborted();
      seen = this.members;
    }
  }

  async #follow(): Promise<never> {
    for (const { ids } = this.#membership; ; this.#changes.notify()) {
      await this.#membership.next();
      const isSame = ids.size === this.members.length && this.members.every((it) => ids.has(it));
      if (!isSame) this.members = Object.freeze([...ids].sort());
    }
  }
}
