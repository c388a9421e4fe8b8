// Reads the records of the jobs that run once, which are the keys `NAME.once/ID`.

import { CallError, Code, read } from "./api.js";
import { prefixSpan } from "./bytes.js";

/** @import { Bytes } from "./bytes.js" */
/** @import { WireKey } from "./read-keys.js" */

const PAGE_RUNS = 20;
/** The member scans all records for the latest ones, so 100,000 are read only every 10 s. */
const PAUSE_MS_PER_RUN = 0.1;
/** A busy member needs longer than usual to visit millions of keys. */
const JOBS_TIMEOUT_MS = 60_000;
/** The greatest time that a `Date` can have. */
const MAX_UNIX_MS = 8.64e15;

/** @typedef {ReturnType<typeof run>} Run */
/** @typedef {{ latest: Run[], total: number, readAt: number }} Runs */

/** @typedef {{ id?: string, unix_ms?: string, detail?: string }} WireRun */
/** @typedef {{ name?: string, state?: string, latest: WireRun, last_success?: WireRun }} WireJob */
/** @typedef {ReturnType<typeof job>} Job */
/** @typedef {{ jobs: Job[], next: string, total: number, failing: number, dueAt: number }} Jobs */

/**
 * A page of jobs, with the failing ones first.
 * @param {Bytes} prefix
 * @param {string | undefined} after
 * @param {Jobs | undefined} known The previous answer for these arguments.
 * @returns {Promise<Jobs>}
 */
export async function readJobs(prefix, after, known) {
  if (known && performance.now() < known.dueAt) return known;
  const wire =
    /** @type {{ jobs?: WireJob[], next?: string, total?: string, failing?: string, visited_keys?: string }} */
    (await read("holdfast.v1.Jobs/ListJobs", { prefix: btoa(prefix), after }, JOBS_TIMEOUT_MS));
  return {
    jobs: (wire.jobs ?? []).map(job),
    next: wire.next ?? "",
    total: Number(wire.total ?? 0),
    failing: Number(wire.failing ?? 0),
    dueAt: performance.now() + Number(wire.visited_keys ?? 0) * PAUSE_MS_PER_RUN,
  };
}

/** @param {WireJob} wire */
function job({ name = "", state = "", latest, last_success }) {
  return {
    name: atob(name),
    state: state === "RUNNING" ? "started" : state.toLowerCase(),
    id: atob(latest.id ?? ""),
    detail: latest.detail ?? "",
    succeededMs: time(Number(last_success?.unix_ms)),
  };
}

/**
 * The runs that have changed last. Absent if the user may not read them.
 * @param {Bytes} name
 * @param {Runs | undefined} known
 * @returns {Promise<Runs | undefined>}
 */
export async function readRuns(name, known) {
  if (known && performance.now() - known.readAt < known.total * PAUSE_MS_PER_RUN) return known;
  try {
    const runs = await readLatest(name);
    return runs.latest.some((it) => it.state === "started") ? await withCrashes(name, runs) : runs;
  } catch (error) {
    if (error instanceof CallError && error.code === Code.denied) return undefined;
    throw error;
  }
}

/**
 * An attempt has crashed if its record is the same before and after a moment in which it did not
 * hold the lock.
 * @param {Bytes} name
 * @param {Runs} before
 */
async function withCrashes(name, before) {
  const { lock } =
    /** @type {{ lock: { holder?: { token?: string } } }} */
    (await read("holdfast.v1.Locks/Get", { name: btoa(name) }));
  const after = await readLatest(name);
  for (const it of after.latest) {
    const isSame = before.latest.some((old) => old.revision === it.revision);
    const holds = it.token === Number(lock.holder?.token);
    if (it.state === "started" && isSame && !holds) it.state = "crashed";
  }
  return after;
}

/** @param {Bytes} name */
async function readLatest(name) {
  const { start, end = "\0" } = prefixSpan(`${name}.once/`);
  const order = { sort_target: "MOD", sort_order: "DESCEND" };
  // The key with the empty id has the job's maximum age, and is no run.
  const request = { key: btoa(`${start}\0`), range_end: btoa(end), limit: PAGE_RUNS, ...order };
  const { kvs = [], count = "0" } =
    /** @type {{ kvs?: WireKey[], count?: string }} */
    (await read("v3/kv/range", request));
  const latest = kvs.map((wire) => run(start, wire));
  return { latest, total: Number(count), readAt: performance.now() };
}

/**
 * @param {Bytes} prefix
 * @param {WireKey} wire
 */
function run(prefix, wire) {
  const key = atob(wire.key ?? "");
  const record = parse(atob(wire.value ?? ""));
  return {
    key,
    id: key.slice(prefix.length),
    revision: wire.mod_revision,
    state: text(record.state),
    attempt: Number(record.attempt ?? 0),
    owner: text(record.owner),
    token: record.token,
    startedMs: time(record.started_ms),
    endedMs: time(record.ended_ms),
    detail: text(record.detail),
  };
}

/**
 * Any client may have written the value. One that is no record has no fields.
 * @param {Bytes} value
 * @returns {Record<string, unknown>}
 */
function parse(value) {
  try {
    const bytes = Uint8Array.from(value, (byte) => byte.charCodeAt(0));
    const record = JSON.parse(new TextDecoder().decode(bytes));
    const hasState = ["started", "succeeded", "failed"].includes(record.state);
    return hasState && Number.isInteger(record.attempt) && record.attempt > 0 ? record : {};
  } catch {
    return {};
  }
}

/** @param {unknown} field */
function text(field) {
  return typeof field === "string" ? field : "";
}

/** @param {unknown} field */
function time(field) {
  return typeof field === "number" && field > 0 && field <= MAX_UNIX_MS ? field : undefined;
}
