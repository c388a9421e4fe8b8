// The worker's logic before scripted members, on a clock that only the test moves.

import { setImmediate as settle } from "node:timers/promises";
import { Changes } from "../src/changes.js";
import { type Clock, pauseUntil } from "../src/clock.js";
import { Lease } from "../src/lease.js";
import type { Grant, Notice, Service, Terms } from "../src/messages.js";
import type { SessionResponse } from "../src/proto.js";
import { type Options, resolveSettings } from "../src/settings.js";
import { type Stop, unlessAborted } from "../src/stop.js";
import { termsOf } from "../src/terms.js";
import type { Command } from "../src/worker/channel.js";
import { Passwords } from "../src/worker/passwords.js";
import { createService } from "../src/worker/service.js";
import {
  type Body,
  type Connection,
  type Lines,
  type Names,
  NotSent,
  type Request,
  type Response,
} from "../src/worker/wire.js";

export const TTL_MS = 30_000;
/** From the sending of a renewal until the work must stop: 95 % of the TTL, less the grace. */
export const VALID_MS = 22_500;

export const RIVAL = { owner: "rival", token: 1, label: "order 7" };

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
  /** The last part of the path, or the kind of a probe, a Listen or a command of the session. */
  verb: string;
  body: Record<string, unknown>;
  headers: NonNullable<Request["headers"]>;
  /** That of a login, or the one from which the token came. */
  password?: string;
  at: number;
}

/** Returning nothing leaves the request to the usual answer. An error for a command ends its stream. */
export type Script = (request: Received) => Response | Promise<Response | undefined> | undefined;

export function json(status: number, body: Body, headers: object = {}): Response {
  return { status, body, headers: { "content-type": "application/json", ...headers } };
}

export const silence = (): Promise<never> => new Promise(() => {});
export const problem = (code: number, reason?: string, message = reason): Response =>
  json(400, { code, reason, message });
export const NO_LEADER = problem(14, "NO_LEADER");
export const NO_SPACE = problem(8, "NO_SPACE");
export const WRONG_PASSWORD = problem(3, undefined, "invalid user ID or password");

export const onceOf = (name = "job"): Terms => ({
  ...termsOf(name, {}),
  once: { id: "today", attempts: 3, retentionSeconds: 0 },
});

export class Stream implements Lines {
  bytes = 0;
  isClosed = false;
  /** How many commands it has received. */
  offset = 0;
  readonly #lines: Body[] = [];
  readonly #changes: Changes;

  constructor(
    readonly member: string,
    clock: Clock,
  ) {
    this.#changes = new Changes(clock);
  }

  write(line: Body): void {
    this.#lines.push(line);
    this.bytes++;
    this.#changes.notify();
  }

  respond(...responses: SessionResponse[]): void {
    this.write({ result: { responses } });
  }

  async next(): Promise<Body | undefined> {
    await this.#changes.until(() => this.isClosed || this.#lines.length > 0);
    return this.isClosed ? undefined : this.#lines.shift();
  }

  close(): void {
    this.isClosed = true;
    this.#changes.notify();
  }
}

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
  /** The locks that another client holds. */
  readonly busy = new Set<string>();
  /** The latest stream of the session, and of each Follow. */
  stream = new Stream("", this.clock);
  readonly follows: Stream[] = [];
  script: Script = () => undefined;
  readonly #received: Received[] = [];
  #lastHold = 0;
  /** The session: its TTL, its epoch, and the latest response for each request. */
  #ttlSeconds = 0;
  #epoch = 0;
  readonly #entries = new Map<number, SessionResponse>();
  readonly #channels: Stream[] = [];

  constructor(options: Options = {}, variables: Record<string, string> = {}) {
    const all = { endpoints: "a,b,c", listedOrder: true, ...options };
    const settings = resolveSettings(all, variables);
    const notify = (notice: Notice) => this.notices.push(notice);
    this.passwords = new Passwords("old", TTL_MS, (event, text) => {
      notify({ kind: "event", event, text });
    });
    const login = { user: "app", passwords: this.passwords, label: settings.login?.file?.label };
    const load = async () => login;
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
    this.service = createService(settings, { clock: this.clock, dial, names, login, load, notify });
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

  acquire(what: string | Terms = "a", waitMs = Infinity, fullStoreMs = 0) {
    const [hold, terms] = [++this.#lastHold, typeof what === "string" ? termsOf(what, {}) : what];
    return { hold, granted: this.service.acquire({ hold, terms, waitMs, fullStoreMs }) };
  }

  async hold(what?: string | Terms) {
    const { hold, granted } = this.acquire(what);
    const lease = new Lease(((await this.during(0, granted)) as Grant).memory);
    return { hold, lease, isValid: () => this.clock.now() < lease.stopAt };
  }

  received(...verbs: string[]): Received[] {
    return this.#received.filter((it) => verbs.includes(it.verb));
  }

  events(): string[] {
    return this.notices.flatMap((it) => (it.kind === "event" ? [it.event] : []));
  }

  #dial(member: string): Connection {
    this.dialed.push(member);
    const connection = {
      isOpen: true,
      address: member,
      ready: async () => {
        this.#expectUp(member);
        if (this.silent.has(member)) await silence();
      },
      retire: () => {
        connection.isOpen = false;
      },
      send: (request: Request, signal: Stop) => unlessAborted(this.#serve(member, request), signal),
    };
    return connection;
  }

  #expectUp(member: string): void {
    if (!this.down.has(member)) return;
    if (this.stream.member === member) this.stream.close();
    throw new NotSent("the connection is refused");
  }

  async #serve(member: string, { path, body: sent, headers = {} }: Request): Promise<Response> {
    this.#expectUp(member);
    if (this.resetting.has(member)) throw new Error("read ECONNRESET");
    const body: Received["body"] = { ...sent };
    const isQuestion = headers["holdfast-cluster"] === "?";
    const kind = ["probe", "open", "attach"].find(
      (it) => body[it] || (it === "probe" && body.count_only),
    );
    const verb = isQuestion ? "question" : (kind ?? (path.split("/").at(-1) as string));
    const password = (body.password ?? headers.authorization) as string | undefined;
    const request: Received = { member, verb, body, headers, password, at: this.clock.now() };
    this.#received.push(request);
    if (this.silent.has(member)) return silence();
    const delayMs = this.delaysMs.get(member);
    if (delayMs) await pauseUntil(this.clock, this.clock.now() + delayMs);
    const cluster = this.clusters.get(member) ?? "home";
    if (headers["holdfast-cluster"] !== cluster) {
      if (verb === "Send" && this.stream.member === member) this.stream.close();
      return json(503, {}, { "holdfast-cluster": cluster });
    }
    return (verb !== "Send" && (await this.script(request))) || this.#answer(request);
  }

  #answer(request: Received): Response {
    const { verb, body, member, password } = request;
    if (verb === "open" || verb === "attach") return this.#listen(request);
    if (verb === "Send") return this.#send(request);
    if (verb === "Follow") {
      const lines = new Stream(member, this.clock);
      this.follows.push(lines);
      return { ...json(200, {}), lines };
    }
    const answers: Record<string, Body> = {
      authenticate: { token: password },
      OpenWriter: { lease: "9", ttl_seconds: "600" },
      Begin: body.token ? { verdict: "WORK", attempt: 1 } : {},
    };
    return json(200, answers[verb] ?? {}, { "grpc-metadata-holdfast-fence-checked": "1" });
  }

  #listen({ member, body, headers }: Received): Response {
    const { open, attach } = body as { open?: { ttl_seconds: number }; attach?: { epoch: number } };
    if (attach && attach.epoch <= this.#epoch) return problem(9, "SUPERSEDED");
    if (open) {
      const isDefault = "grpc-metadata-holdfast-default-ttl" in headers;
      this.#ttlSeconds = isDefault ? TTL_MS / 1000 : open.ttl_seconds;
      this.#entries.clear();
    }
    this.#epoch = attach?.epoch ?? 1;
    this.stream = new Stream(member, this.clock);
    const attached = { lease: "7", ttl_seconds: `${this.#ttlSeconds}` };
    const responses = [...this.#entries.values(), { attached }];
    this.stream.write({
      result: { channel: `${this.#channels.push(this.stream) - 1}`, responses },
    });
    return { ...json(200, {}), lines: this.stream };
  }

  #send(request: Received): Response {
    const {
      channel,
      offset = 0,
      commands = [],
    } = request.body as {
      channel: string;
      offset?: number;
      commands?: Command[];
    };
    const stream = this.#channels[Number(channel)];
    if (stream !== this.stream || stream.isClosed) return problem(9, "SUPERSEDED");
    for (const command of commands.slice(stream.offset - offset)) {
      stream.offset++;
      const [verb, body] = Object.entries(command)[0] as [string, Received["body"]];
      void this.#perform(stream, command, { ...request, member: stream.member, verb, body });
    }
    return json(200, {});
  }

  async #perform(
    stream: Stream,
    { enter, explain, leave, ping }: Command,
    request: Received,
  ): Promise<void> {
    this.#received.push(request);
    const refusal = await this.script(request);
    const id = `${request.body.id}`;
    const obstacle = { id, holder: { ...RIVAL, token: `${RIVAL.token}` } };
    if (refusal && enter && refusal.body.reason === "NO_SPACE") {
      stream.respond({ refused: { id, command: "ENTER", ...refusal.body } });
    } else if (refusal) stream.write({ error: refusal.body });
    else if (enter) {
      const places = enter.wants as { name: string }[];
      const isBusy = places.some((it) => this.busy.has(atob(it.name)));
      const response = isBusy
        ? { queued: { id } }
        : { granted: { id, token: `${enter.id + 4}`, places } };
      if (isBusy && enter.only_if_free) return stream.respond({ busy: obstacle });
      this.#entries.set(enter.id, response);
      stream.respond(isBusy && enter.explain ? { queued: { id, obstacle } } : response);
    } else if (explain) stream.respond({ explained: obstacle });
    else if (leave) {
      this.#entries.delete(leave.id);
      stream.respond({ left: { id } });
    } else stream.respond(ping ? { renewed: { ping_id: id } } : { closed: {} });
  }
}
