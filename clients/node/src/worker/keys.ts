// Reads, fenced writes and elections, on the routes that serve gRPC's methods as JSON.

import { Refused, StaleToken } from "../errors.js";
import { Cause } from "../lease.js";
import type { Leader } from "../messages.js";
import type { Locks, Tools } from "./locks.js";
import type { Place } from "./renewer.js";
import type { Body, Request, Response } from "./wire.js";

const FENCE_CHECKED = "grpc-metadata-holdfast-fence-checked";
/** A member without a leader then refuses at once, so that a write can go to another one. */
const NEEDS_LEADER = { "grpc-metadata-hasleader": "true" };

export class Keys {
  constructor(
    private readonly tools: Tools,
    private readonly locks: Locks,
  ) {}

  async get(key: string, hold?: number): Promise<Uint8Array | undefined> {
    const { responses } = await this.#transact(
      { request_range: { key: base64(key) } },
      false,
      hold,
    );
    const pair = responses?.[0]?.response_range?.kvs?.[0];
    return pair && new Uint8Array(Buffer.from(pair.value ?? "", "base64"));
  }

  async put(key: string, value: Uint8Array, hold: number): Promise<void> {
    await this.#transact({ request_put: { key: base64(key), value: base64(value) } }, true, hold);
  }

  async delete(key: string, hold: number): Promise<boolean> {
    const operation = { request_delete_range: { key: base64(key) } };
    const { responses } = await this.#transact(operation, true, hold);
    return responses?.[0]?.response_delete_range?.deleted !== undefined;
  }

  async proclaim(value: string, hold: number): Promise<void> {
    const place = this.locks.place(hold);
    const body = { name: base64(place.terms.name), term: `${place.token}`, value: base64(value) };
    await this.#call({ path: "/holdfast.v1.Elections/Proclaim", body }, true, place);
  }

  async leader(name: string): Promise<Leader | undefined> {
    const request = { path: "/holdfast.v1.Elections/Candidates", body: { name: base64(name) } };
    const { leader } = (await this.#call(request, false)).body;
    if (!leader) return undefined;
    const value = Buffer.from(leader.value ?? "", "base64").toString();
    return { value, token: Number(leader.place.token), owner: leader.place.owner ?? "" };
  }

  /** Of the reads, only a transaction can be fenced. */
  async #transact(operation: object, isWrite: boolean, hold?: number): Promise<Body> {
    const place = hold === undefined ? undefined : this.locks.place(hold);
    const request = { path: "/v3/kv/txn", body: { success: [operation] }, headers: fenceOf(place) };
    const { headers, body } = await this.#call(request, isWrite, place);
    if (place && headers[FENCE_CHECKED] !== "1") {
      throw new Refused("the call was made without its fence: a proxy must pass all headers on");
    }
    return body;
  }

  async #call(plain: Request, isWrite: boolean, place?: Place): Promise<Response> {
    const { caller, clock, renewer, settings } = this.tools;
    const request = () => ({ ...plain, headers: { ...plain.headers, ...NEEDS_LEADER } });
    const endAt = clock.now() + settings.timeoutMs;
    try {
      return await caller.call({ request, endAt, isWrite, cluster: place?.cluster });
    } catch (error) {
      if (place && error instanceof StaleToken) renewer.end(place, Cause.Gone);
      throw error;
    }
  }
}

function fenceOf(place?: Place): Record<string, string> {
  if (!place) return {};
  const { name, shared, limit } = place.terms;
  const header = shared || limit ? "holdfast-fence-shared-bin" : "holdfast-fence-bin";
  return { [header]: base64(`${name}=${place.token}`) };
}

function base64(bytes: string | Uint8Array): string {
  return Buffer.from(bytes).toString("base64");
}
