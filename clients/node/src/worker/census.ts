// Finds the cluster of a new client, before a password is sent.

import { type Clock, deferred, pauseUntil } from "../clock.js";
import { InvalidArgument, messageOf, Unavailable, Unsupported } from "../errors.js";
import type { Settings } from "../settings.js";
import { Stop } from "../stop.js";
import { backoff } from "./timing.js";
import { clusterOf, type Dial, NotSent, QUESTION } from "./wire.js";

/** A sole address may be a proxy, so it is asked on this many connections. */
const QUESTIONS_OF_SOLE = 5;
/** After the first answer, a silent address delays the start by no more than this. */
const STRAGGLER_MS = 2_000;
/** After most have answered, the others get the timeout divided by this. */
const STRAGGLERS = 50;

interface Tally {
  answers: { endpoint: string; name: string }[];
  /** The latest failure. */
  error?: Error;
}

/** Returns the name of the cluster, or fails after the timeout. */
export async function findCluster(settings: Settings, dial: Dial, clock: Clock): Promise<string> {
  const { endpoints, timeoutMs, ttlMs } = settings;
  const isSole = endpoints.length === 1;
  const asked = endpoints.flatMap((it) => Array<string>(isSole ? QUESTIONS_OF_SOLE : 1).fill(it));
  const needed = isSole ? Math.ceil(QUESTIONS_OF_SOLE / 2) : 1;
  const began = clock.now();
  const endAt = began + timeoutMs;
  const limits = { endAt, stragglingMs: timeoutMs / STRAGGLERS };
  let error: Error = new Unavailable(`no member has responded in time: ${endpoints.join(", ")}`);
  let hasAnswer = false;
  while (clock.now() < endAt) {
    const { answers, error: latest } = await askAll(asked, needed, limits, dial, clock);
    if (new Set(answers.map((it) => it.name)).size > 1) {
      const list = new Set(answers.map((it) => `${it.endpoint} is in ${it.name}`));
      throw new InvalidArgument(`the endpoints reach several clusters: ${[...list].join(", ")}`);
    }
    if (answers[0] && answers.length >= needed) return answers[0].name;
    hasAnswer ||= answers.length > 0;
    error = latest ?? error;
    const pause = backoff(clock.now() - began, Infinity, ttlMs);
    await pauseUntil(clock, Math.min(clock.now() + pause, endAt));
  }
  if (hasAnswer || !(error instanceof Unavailable)) throw error;
  throw new Unavailable(`${error.message}; check the endpoints or ETCDCTL_ENDPOINTS`);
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
      if (name) tally.answers.push({ endpoint, name });
      else tally.error = namelessError(endpoint, response.status);
    } catch (error) {
      tally.error = connectionError(endpoint, error);
    }
    connection.retire();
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
  return new Unavailable(`no member has responded: ${endpoint}: ${messageOf(error)}${advice}`);
}

function namelessError(endpoint: string, status: number): Error {
  const text = `${endpoint} names no cluster, but responds with HTTP ${status}`;
  if (status >= 500) return new Unavailable(text);
  return new Unsupported(`${text}: the endpoint is not a member of Holdfast`);
}
