// Finds the cluster of a new client, before a password is sent.

import { type Clock, deferred, pauseUntil } from "../clock.js";
import { InvalidArgument, messageOf, Unavailable, Unsupported } from "../errors.js";
import { Stop, unlessAborted } from "../stop.js";
import { LEAST_OUTAGE_MS, type Network } from "./lane.js";
import { backoff } from "./timing.js";
import { type Connection, clusterOf, type Dial, NotSent, QUESTION } from "./wire.js";

/** A sole address may be a proxy, so it is asked on this many connections. */
const QUESTIONS_OF_SOLE = 5;
/** After the first answer, a silent address delays the start by no more than this. */
const STRAGGLER_MS = 2_000;
/** After most have answered, the others get the timeout divided by this. */
const STRAGGLERS = 50;
/** A connection of the census that no lane has taken is closed after this time. */
const SPARE_MS = 3_000;
const ADVICE = "; check the endpoints or ETCDCTL_ENDPOINTS";

interface Tally {
  answers: { endpoint: string; name: string; connection: Connection }[];
  /** The latest failure. */
  error?: Error;
}

type Surroundings = Pick<Network, "settings" | "dial" | "clock" | "home" | "log">;

export class Census {
  /** Why the cluster is not found yet. */
  trouble?: string;
  onTrouble = (): void => {};
  #running?: Promise<void>;

  /** The connections that have named the cluster, for the first attempts of the lanes. */
  #spares: Tally["answers"] = [];

  constructor(private readonly network: Surroundings) {}

  /** Gives `home` its name. All callers share one census, which continues through any outage. */
  find(signal?: Stop): Promise<void> {
    this.#running ??= this.#run().finally(() => {
      this.#running = undefined;
    });
    return unlessAborted(this.#running, signal);
  }

  takeSpare(endpoint: string): Connection | undefined {
    const index = this.#spares.findIndex((it) => it.endpoint === endpoint && it.connection.isOpen);
    return index < 0 ? undefined : this.#spares.splice(index, 1)[0]?.connection;
  }

  #retireSpares(): void {
    for (const { connection } of this.#spares.splice(0)) connection.retire();
  }

  async #run(): Promise<void> {
    const { clock, home, log, settings } = this.network;
    const began = clock.now();
    let isReported = false;
    this.trouble = `${settings.endpoints.join(", ")}${ADVICE}`;
    for (;;) {
      let name: string | undefined;
      try {
        name = await this.#round(began);
      } finally {
        if (!name) this.#retireSpares();
      }
      if (name) {
        clock.at(clock.now() + SPARE_MS, () => this.#retireSpares());
        [home.name, this.trouble] = [name, undefined];
        if (isReported) log("connected", `this client has found the cluster ${name}`);
        return;
      }
      this.onTrouble();
      // `connect` has failed by then, and has its own error.
      if (!isReported && clock.now() > began + Math.max(LEAST_OUTAGE_MS, settings.timeoutMs)) {
        isReported = true;
        log("disconnected", `no member responds, and this client keeps trying: ${this.trouble}`);
      }
      // A call must not run out of time in this pause.
      const pauseMs = backoff(clock.now() - began, Infinity, settings.ttlMs);
      await pauseUntil(clock, clock.now() + Math.min(pauseMs, settings.timeoutMs / 2));
    }
  }

  async #round(began: number): Promise<string | undefined> {
    const { clock, dial, settings } = this.network;
    const { endpoints, timeoutMs } = settings;
    const isSole = endpoints.length === 1;
    const asked = endpoints.flatMap((it) => Array<string>(isSole ? QUESTIONS_OF_SOLE : 1).fill(it));
    const needed = isSole ? Math.ceil(QUESTIONS_OF_SOLE / 2) : 1;
    const limits = { endAt: clock.now() + timeoutMs, stragglingMs: timeoutMs / STRAGGLERS };
    const { answers, error } = await askAll(asked, needed, limits, dial, clock);
    this.#spares = answers;
    if (new Set(answers.map((it) => it.name)).size > 1) {
      const list = new Set(answers.map((it) => `${it.endpoint} is in ${it.name}`));
      throw new InvalidArgument(`the endpoints reach several clusters: ${[...list].join(", ")}`);
    }
    if (answers[0] && answers.length >= needed) return answers[0].name;
    // A proxy may lack its routes for a moment.
    if (error instanceof Unsupported && clock.now() >= began + timeoutMs / 2) throw error;
    if (error) this.trouble = `${error.message}${answers.length > 0 ? "" : ADVICE}`;
  }
}

async function askAll(
  asked: string[],
  needed: number,
  { endAt, stragglingMs }: { endAt: number; stragglingMs: number },
  dial: Dial,
  clock: Clock,
): Promise<Tally> {
  const tally: Tally = { answers: [] };
  const over = new Stop();
  const enough = deferred<void>();
  const timers = [clock.at(endAt, enough.resolve)];
  async function ask(endpoint: string): Promise<void> {
    const connection = dial(endpoint);
    try {
      const response = await connection.send(QUESTION, over);
      const name = clusterOf(response);
      if (name && !over.aborted) tally.answers.push({ endpoint, name, connection });
      else tally.error = namelessError(endpoint, response.status);
    } catch (error) {
      tally.error = connectionError(endpoint, error);
    }
    if (!tally.answers.some((it) => it.connection === connection)) connection.retire();
    if (over.aborted || tally.answers.length < needed) return;
    const waitMs = tally.answers.length > asked.length / 2 ? stragglingMs : STRAGGLER_MS;
    timers.push(clock.at(clock.now() + waitMs, enough.resolve));
  }
  await Promise.race([enough.promise, Promise.all(asked.map(ask))]);
  const result = { answers: [...tally.answers], error: tally.error };
  over.abort();
  for (const cancel of timers) cancel();
  return result;
}

function connectionError(endpoint: string, error: unknown): Error {
  // A port with TLS accepts a plain connection, and then breaks it.
  const mayNeedTls = endpoint.startsWith("http:") && !(error instanceof NotSent);
  const advice = mayNeedTls ? "; the member may need https, or a proxy's port lacks HTTP/2" : "";
  return new Unavailable(`${endpoint}: ${messageOf(error)}${advice}`);
}

function namelessError(endpoint: string, status: number): Error {
  const text = `${endpoint} names no cluster, but responds with HTTP ${status}`;
  if (status >= 500) return new Unavailable(text);
  return new Unsupported(
    `${text}: the endpoint is not a member of Holdfast, and may be one of etcd`,
  );
}
