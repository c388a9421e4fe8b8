// Reads and writes of keys, plain or fenced, and reads of locks.

import { InvalidArgument, PermissionDenied, Refused, StaleToken, Unsupported } from "../errors.js";
import { Cause } from "../lease.js";
import type { Claim, Service, Setting } from "../messages.js";
import type { Entry, FollowResponse, Lock, TxnResponse } from "../proto.js";
import { Stop } from "../stop.js";
import { bytesOfKey, encodeKey } from "../text.js";
import { Follower } from "./follow.js";
import type { Locks, Tools } from "./locks.js";
import { Publisher } from "./publisher.js";
import { type Body, metadataOf } from "./wire.js";
import { Writer } from "./writer.js";

const TXN = "/v3/kv/txn";
const DELETE = "/v3/kv/deleterange";
/** It refuses a range that has a queue entry of a lock, or a record of `once`. */
const GUARDED_DELETE = "/holdfast.v1.Keys/DeleteRange";
/** An error names at most so many keys. */
const MAX_NAMED_KEYS = 8;

interface Operation {
  path: string;
  body: object;
  isWrite?: boolean;
  hold?: number;
  /** The right that it needs, and for which keys. */
  needs: [right: string, keys: string[]];
}

export class Keys {
  readonly publisher: Publisher;
  readonly #writer: Writer;
  readonly #writes = new Set<Promise<unknown>>();

  constructor(
    private readonly tools: Tools,
    private readonly locks: Locks,
  ) {
    this.#writer = new Writer(tools.caller, tools.clock, tools.settings);
    this.publisher = new Publisher(tools, this.#writer);
  }

  async get(key: string, hold?: number): Promise<string | undefined> {
    // Of the reads, only a transaction can be fenced.
    const body = { success: [{ request_range: { key: encodeKey(key) } }] };
    const answer = await this.#run({ path: TXN, body, hold, needs: ["read on the key", [key]] });
    const pair = (answer as TxnResponse).responses?.[0]?.response_range?.kvs?.[0];
    return pair && (pair.value ?? "");
  }

  async put(key: string, value: string, hold?: number): Promise<void> {
    const body = { key: encodeKey(key), value };
    await this.#write([key], {
      path: "/v3/kv/put",
      body,
      hold,
      needs: ["write on the key", [key]],
    });
  }

  async delete(key: string, hold?: number): Promise<boolean> {
    const body = { key: encodeKey(key) };
    const answer = await this.#write([key], {
      path: DELETE,
      body,
      hold,
      needs: ["write on the key", [key]],
    });
    return answer.deleted !== undefined;
  }

  async deletePrefix(prefix: string, force: boolean): Promise<number> {
    const body = { key: encodeKey(prefix), range_end: endOf(prefix) };
    const path = force ? DELETE : GUARDED_DELETE;
    try {
      const keys = this.publisher.keysUnder(prefix);
      const answer = await this.#write(keys, {
        path,
        body,
        needs: ["write on the prefix", [prefix]],
      });
      return Number(answer.deleted ?? 0);
    } catch (error) {
      if (force || !(error instanceof Refused)) throw error;
      const type = error instanceof Unsupported ? Unsupported : Refused;
      throw new type(`${error.message}; force: true deletes without that check`);
    }
  }

  async transact(changes: Setting[], expected: Setting[], hold?: number): Promise<boolean> {
    const compare = expected.map(([name, value]) => {
      const key = encodeKey(name);
      return value === undefined
        ? { key, target: "CREATE", create_revision: 0 }
        : { key, target: "VALUE", value };
    });
    const writes = changes.map(([name, value]) => {
      const key = encodeKey(name);
      return value === undefined
        ? { request_delete_range: { key } }
        : { request_put: { key, value } };
    });
    // A read makes even a transaction without changes linearizable.
    const reads = compare
      .slice(0, 1)
      .map(({ key }) => ({ request_range: { key, count_only: true } }));
    const body = { compare, success: writes.length > 0 ? writes : reads };
    const touched = [...new Set([...changes, ...expected].map(([key]) => key))].sort();
    const operation: Operation = {
      path: TXN,
      body,
      hold,
      needs: ["readwrite on the keys", touched],
    };
    const keys = changes.map(([key]) => key);
    const running =
      writes.length > 0 ? this.#write(keys, operation, hasSucceeded) : this.#run(operation);
    return hasSucceeded(await running);
  }

  async list(prefix: string): Promise<FollowResponse[]> {
    const over = new Stop();
    try {
      const follower = new Follower(this.tools, { subject: { prefix: encodeKey(prefix) } }, over);
      return (await follower.next()).messages;
    } catch (error) {
      throw explained(error, ["read on the prefix", [prefix]]);
    } finally {
      over.abort();
    }
  }

  async publish(key: string, value: string): Promise<void> {
    try {
      await this.#track(this.publisher.publish(key, value));
    } catch (error) {
      throw explained(error, ["readwrite on the key", [key]]);
    }
  }

  async proclaim(value: string, hold: number): Promise<void> {
    const { claims, held } = this.locks.held(hold);
    const { name, limit } = claims[0] as Claim;
    if (limit > 1) throw new InvalidArgument(`only an exclusive holder of ${name} can proclaim`);
    const { key } = held.find((it) => it.name === encodeKey(name)) ?? {};
    const body = { key, value, ignore_lease: true };
    await this.#write([], {
      path: "/v3/kv/put",
      body,
      hold,
      needs: ["write on the prefix", [`${name}/`]],
    });
  }

  async leader(name: string): ReturnType<Service["leader"]> {
    const answer = await this.#readLock("/holdfast.v1.Elections/Candidates", name);
    const leader = answer.leader as { value?: string; place?: Entry } | undefined;
    const { token, owner = "" } = leader?.place ?? {};
    return leader && { value: leader.value, token: Number(token), owner };
  }

  async queue(name: string): Promise<Lock> {
    return ((await this.#readLock("/holdfast.v1.Locks/Get", name)).lock ?? {}) as Lock;
  }

  /** Resolves when the writes that have begun have ended. */
  async settled(): Promise<void> {
    await Promise.allSettled(this.#writes);
  }

  close(endAt: number): Promise<void> {
    return this.#writer.close(endAt);
  }

  #readLock(path: string, name: string): Promise<Body> {
    const body = { name: encodeKey(name) };
    return this.#run({ path, body, needs: ["read on the prefix", [`${name}/`]] });
  }

  #write(
    keys: string[],
    operation: Operation,
    isApplied?: (answer: Body) => boolean,
  ): Promise<Body> {
    const endAt = this.#endAt();
    const write = () => this.#run({ ...operation, isWrite: true }, endAt);
    return this.#track(this.publisher.overwrite(keys, write, isApplied));
  }

  #endAt(): number {
    return this.tools.clock.now() + this.tools.settings.timeoutMs;
  }

  async #track<T>(write: Promise<T>): Promise<T> {
    this.#writes.add(write);
    return write.finally(() => this.#writes.delete(write));
  }

  async #run(
    { path, body, isWrite, hold, needs }: Operation,
    endAt = this.#endAt(),
  ): Promise<Body> {
    const { caller, requests } = this.tools;
    const ticket = hold === undefined ? undefined : this.locks.held(hold);
    let claims = ticket?.claims;
    // A hold that is certainly lost makes no further attempt.
    const request = () => {
      claims = ticket && this.locks.held(ticket.hold).claims;
      return { path, body, headers: fencesOf(claims, ticket?.token) };
    };
    const call = { request, endAt, cluster: ticket?.cluster };
    try {
      const answer = await (isWrite ? this.#writer.write(call) : caller.call(call));
      if (!ticket || metadataOf(answer, "holdfast-fence-checked") === "1") return answer.body;
      throw new Refused("the call was made without its fence: a proxy must pass all headers on");
    } catch (error) {
      // A downgrade makes the exclusive fence of a call in flight stale, but not the hold.
      const isGone = ticket && error instanceof StaleToken && claims === ticket.claims;
      if (isGone) requests.end(ticket, Cause.Gone);
      throw explained(error, needs);
    }
  }
}

function hasSucceeded(answer: Body): boolean {
  return answer.succeeded === true;
}

function fencesOf(claims: Claim[] = [], token?: number): Record<string, string[]> {
  const headers: Record<string, string[]> = {};
  for (const { name, limit } of claims) {
    const header = limit > 1 ? "holdfast-fence-shared-bin" : "holdfast-fence-bin";
    headers[header] = [...(headers[header] ?? []), encodeKey(`${name}=${token}`)];
  }
  return headers;
}

/** The end of the range of all keys with `prefix`. */
function endOf(prefix: string): string {
  const bytes = bytesOfKey(prefix);
  const last = bytes.findLastIndex((it) => it < 0xff);
  if (last < 0) return "AA==";
  bytes.writeUint8(bytes.readUint8(last) + 1, last);
  return bytes.toString("base64", 0, last + 1);
}

function explained(error: unknown, [right, keys]: Operation["needs"]): unknown {
  if (!(error instanceof PermissionDenied)) return error;
  const shown = keys.slice(0, MAX_NAMED_KEYS).map((it) => `"${it}"`);
  const rest = keys.length > MAX_NAMED_KEYS ? " and others" : "";
  return new PermissionDenied(
    `${error.message}: the user needs ${right} ${shown.join(", ")}${rest}`,
  );
}
