// What a client can see of locks without joining them: leaders, queues and the members of groups.

import type { Engine } from "./engine.js";
import { Feed } from "./feed.js";
import { checked } from "./keys.js";
import type { Kind, Leader } from "./messages.js";
import type { CallOptions } from "./options.js";
import type { Entry, Lock } from "./proto.js";
import { decodeKey, decodeValue, encodeKey } from "./text.js";

const KINDS = new Map<unknown, Kind>([
  ["KIND_ELECTION", "election"],
  ["KIND_ONCE", "once"],
]);

/** A leader, with its value both as text and as bytes. */
export interface Incumbent extends Leader {
  readonly bytes: Buffer;
}

/** A holder or a waiter. `value` is empty if it has more than 1,024 bytes. */
export interface Contender {
  owner: string;
  token: number;
  value: Buffer;
  weight: number;
  limit: number;
  /** It is empty if its request has none. */
  label: string;
  kind: Kind;
}

/** The first 1,000 queue entries of a lock, in order. `holding` and `waiting` count all. */
export interface Queue {
  holders: Contender[];
  waiters: Contender[];
  holding: number;
  waiting: number;
}

export function incumbentOf(value: string | undefined, token: number, owner = ""): Incumbent {
  const bytes = decodeValue(value);
  // Logs and JSON show the value only once.
  const leader = Object.defineProperty({ value: bytes.toString(), token, owner }, "bytes", {
    value: bytes,
  });
  return leader as Incumbent;
}

export async function* observe(
  engine: Engine,
  name: string,
  { signal }: CallOptions,
): AsyncGenerator<Incumbent | undefined, never> {
  const subject = { election: encodeKey(checked("name", name)) };
  const feed = new Feed(engine, { prefix: `${name}/`, subject }, signal);
  try {
    for (let seen: string | undefined; ; ) {
      for (const { election } of (await feed.next()).messages) {
        const leader = election?.leader;
        // A new stream may repeat the leader.
        const state = `${leader?.term} ${leader?.value}`;
        if (!election || state === seen) continue;
        seen = state;
        yield leader && incumbentOf(leader.value, Number(leader.term), leader.owner);
      }
    }
  } finally {
    feed.close();
  }
}

export function queueOf({
  holder,
  holders,
  waiters = [],
  holding = "0",
  waiting = "0",
}: Lock): Queue {
  return {
    holders: (holders ?? (holder ? [holder] : [])).map(contenderOf),
    waiters: waiters.map(contenderOf),
    holding: Number(holding),
    waiting: Number(waiting),
  };
}

function contenderOf({ owner = "", weight = 0, limit = 0, label = "", ...rest }: Entry): Contender {
  const [token, value] = [Number(rest.token), decodeValue(rest.value)];
  return { owner, token, value, weight, limit, label, kind: KINDS.get(rest.kind) ?? "lock" };
}

/** A listing has all members, unlike a queue. */
export async function membersOf({ bridge }: Engine, group: string): Promise<string[]> {
  const ids = new Set<string>();
  for (const prefix of ["members", "workers"].map((it) => `${checked("group", group)}/${it}/`)) {
    for (const { kv } of (await bridge.call("list", prefix)).flatMap((it) => it.events ?? [])) {
      const isEntry = !decodeKey(kv?.key).includes("/", prefix.length);
      if (isEntry && kv?.lease && kv.value) ids.add(decodeKey(kv.value));
    }
  }
  return [...ids].sort();
}
