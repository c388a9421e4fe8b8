// The worker's logic before scripted members, on a clock that only the test moves.

import { setImmediate as settle } from "node:timers/promises";
import { type Clock, pauseUntil } from "../src/clock.js";
import { Lease } from "../src/lease.js";
import type { Notice, Service, Terms } from "../src/messages.js";
import { type Options, resolveSettings } from "../src/settings.js";
import { type Stop, unlessAborted } from "../src/stop.js";
import { Passwords } from "../src/worker/passwords.js";
import { createService } from "../src/worker/service.js";
import {
  type Connection,
  type Names,
  NotSent,
  type Request,
  type Response,
} from "../src/worker/wire.js";

export const TTL_MS = 30_000;
/** From the sending of a renewal until the work must stop: 95 % of the TTL, less the grace. */
export const VALID_MS = 22_500;

export class TestClock implements Clock {
  /** Setting it wakes no timer, as in a blocked event loop. */
  time = 1_000_000;
  readonly #timers = new Set<{ time: number; action(): void }>();

  now = (): number => this.time;

  at(time: number, action: () => void): () => void {
    const timer = { time, action };
    this.#timers.add(timer);
    return () => this.#timers.delete(timer);
  }

  async advance(ms: number): Promise<void> {
    const end = this.time + ms;
    for (;;) {
      await settle();
      const [next] = [...this.#timers].sort((one, other) => one.time - other.time);
      if (!next || next.time > end) break;
      this.time = Math.max(this.time, next.time);
      this.#timers.delete(next);
      next.action();
    }
    this.time = end;
  }
}

export interface Received {
  member: string;
  verb: string;
  body: Record<string, unknown> & { handles?: string[] };
  password?: string;
  at: number;
}

/** Returning nothing leaves the request to the usual answer. */
export type Script = (request: Received) => Response | Promise<Response | undefined> | undefined;

export function json(status: number, body: object, headers: object = {}): Response {
  return { status, body, headers: { "content-type": "application/json", ...headers } };
}

export const silence = (): Promise<never> => new Promise(() => {});
export const problem = (status: number, error: string, message = error): Response =>
  json(status, { error, message });

export class World {
  readonly clock = new TestClock();
  readonly service: Service;
  readonly passwords: Passwords;
  readonly notices: Notice[] = [];
  /** The member of each connection. */
  readonly dialed: string[] = [];
  /** Members that refuse connections, and those that answer nothing. */
  readonly down = new Set<string>();
  readonly silent = new Set<string>();
  /** Members that accept a connection, and then break it. */
  readonly resetting = new Set<string>();
  /** Members that take this long to answer. */
  readonly delaysMs = new Map<string, number>();
  /** The members of other clusters than `home`. */
  readonly clusters = new Map<string, string>();
  /** The members behind each name that has several. Connections take turns at them. */
  readonly names = new Map<string, string[]>();
  /** When a name was looked up without a new connection. */
  readonly lookedUpAt: number[] = [];
  script: Script = () => undefined;
  readonly #received: Received[] = [];
  #lastHold = 0;

  constructor(options: Options = {}, variables: Record<string, string> = {}) {
    const all = { endpoints: "a,b,c", listedOrder: true, ...options };
    const settings = resolveSettings(all, variables);
    const notify = (notice: Notice) => this.notices.push(notice);
    this.passwords = new Passwords("old", TTL_MS, (event, text) => {
      notify({ kind: "event", event, text });
    });
    const login = { user: "app", passwords: this.passwords };
    const addressesOf = (endpoint: string) => {
      const { hostname } = new URL(endpoint);
      return this.names.get(hostname) ?? [hostname];
    };
    const answers = new Map<string, string[]>();
    const resolve = (endpoint: string) => {
      answers.set(endpoint, addressesOf(endpoint));
      return addressesOf(endpoint);
    };
    const names: Names = {
      known: (endpoint) => answers.get(endpoint) ?? [],
      lookUp: async (endpoint) => {
        this.lookedUpAt.push(this.clock.now());
        return resolve(endpoint);
      },
    };
    const dial = (endpoint: string, address?: string) => {
      const all = resolve(endpoint);
      return this.#dial(address ?? (all[this.dialed.length % all.length] as string));
    };
    this.service = createService(settings, { clock: this.clock, dial, names, login, notify });
  }

  static async connected(options?: Options): Promise<World> {
    const world = new World(options);
    await world.service.connect();
    return world;
  }

  /** Moves the clock while `call` runs, and settles as it does. */
  async during<T>(ms: number, call: Promise<T>): Promise<T> {
    const settled = Promise.allSettled([call]).then(() => true);
    await this.clock.advance(ms);
    if (await Promise.race([settled, settle(false)])) return call;
    throw new Error(`the call has not ended within ${ms} ms`);
  }

  acquire(terms: Terms = { name: "a" }, waitMs = Infinity, fullStoreMs = 0) {
    const [hold, lease] = [++this.#lastHold, new Lease()];
    const granted = this.service.acquire({
      hold,
      terms,
      waitMs,
      fullStoreMs,
      memory: lease.memory,
    });
    return { hold, lease, granted, isValid: () => this.clock.now() < lease.stopAt };
  }

  async hold(terms?: Terms) {
    const call = this.acquire(terms);
    await this.during(0, call.granted);
    return call;
  }

  /** The requests with this last part of the path. The empty renewal of `connect` is left out. */
  received(verb: string): Received[] {
    return this.#received.filter((it) => it.verb === verb && it.body.handles?.length !== 0);
  }

  events(): string[] {
    return this.notices.flatMap((it) => (it.kind === "event" ? [it.event] : []));
  }

  #dial(member: string): Connection {
    this.dialed.push(member);
    const connection = {
      isOpen: true,
      address: member,
      retire: () => {
        connection.isOpen = false;
      },
      send: (request: Request, signal: Stop) => unlessAborted(this.#serve(member, request), signal),
    };
    return connection;
  }

  async #serve(member: string, { path, body = {}, headers = {} }: Request): Promise<Response> {
    if (this.down.has(member)) throw new NotSent("the connection is refused");
    if (this.resetting.has(member)) throw new Error("read ECONNRESET");
    const login = headers.authorization && atob(headers.authorization.replace("Basic ", ""));
    const isQuestion = headers["holdfast-cluster"] === "?";
    const verb = isQuestion ? "question" : (path.split("/").at(-1) as string);
    const password = login?.replace("app:", "");
    const request: Received = { member, verb, body: { ...body }, password, at: this.clock.now() };
    this.#received.push(request);
    if (this.silent.has(member)) return silence();
    const delayMs = this.delaysMs.get(member);
    if (delayMs) await pauseUntil(this.clock, this.clock.now() + delayMs);
    const cluster = this.clusters.get(member) ?? "home";
    if (headers["holdfast-cluster"] !== cluster)
      return json(503, {}, { "holdfast-cluster": cluster });
    return (await this.script(request)) ?? usualAnswer(request);
  }
}

export function grantOf(handle: unknown): object {
  return { handle, token: 5, slot: 0, floor: 5, ttl_seconds: 30, valid_seconds: 28.5, asked: null };
}

function usualAnswer({ verb, body }: Received): Response {
  if (verb === "acquire") return json(200, grantOf(body.name));
  if (verb === "renew") return json(200, { holds: body.handles?.map(grantOf) });
  return json(200, {}, { "grpc-metadata-holdfast-fence-checked": "1" });
}
