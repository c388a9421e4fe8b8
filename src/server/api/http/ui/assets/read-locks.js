// Reads locks and their history, and turns the JSON of `holdfast.v1` into what the views show.
//
// In that JSON, 64-bit numbers are strings, bytes are base64, and default values are absent.

import { read } from "./api.js";

/** @import { Bytes } from "./bytes.js" */

const PAGE_LOCKS = 50;
/** The limit of a read lock. */
const UNLIMITED = 2 ** 32 - 1;
/** The value of the callers of a job that runs once, which means nothing to people. */
export const ONCE = "holdfast:once";

/**
 * @typedef {Partial<Record<"token" | "owner" | "label" | "user" | "client" | "waited_ms" | "held_ms", string>
 *   & Record<"weight" | "limit" | "slot", number>>} WireClient
 * @typedef {WireClient & Partial<Record<"lease" | "ttl_seconds" | "left_ms" | "value" | "kind" | "waits_for", string>
 *   & Record<"live" | "inferred", boolean>
 *   & { asked: { by?: string, reason?: string, told?: boolean } }>} WirePlace
 * @typedef {WireClient & Partial<Record<"granted" | "asked", boolean> & Record<"ended_at_ms" | "end"
 *   | "by" | "reason" | "by_user" | "by_client" | "asked_by" | "asked_reason"
 *   | "ended_unix_ms", string> & { exit_code: number }>} WirePast
 * @typedef {Partial<Record<"name" | "waiting" | "holding" | "held_weight", string>
 *   & Record<"holders" | "waiters", WirePlace[]> & { holder: WirePlace }>} WireLock
 * @typedef {Partial<Record<"locks" | "contended" | "holders" | "waiters", string>>} WireTotals
 */

/** @typedef {ReturnType<typeof client>} Client What present and past places have in common. */
/** @typedef {ReturnType<typeof place>} Place */
/** @typedef {ReturnType<typeof pastPlace>} PastPlace */
/** @typedef {ReturnType<typeof lock>} Lock */

/**
 * One page of the locks under `prefix` that the user may read, and the totals of all pages.
 * @param {Bytes} prefix
 * @param {Bytes} search A part of the name, a holder or a waiter. Empty for all locks.
 * @param {"LONGEST_WAIT" | "NAME"} order
 * @param {string | undefined} after `next` of the page before.
 * @param {string | undefined} beyond `searchedUntil` of a search that has reached its limit.
 */
export async function readLocks(prefix, search, order, after, beyond) {
  const filter = { prefix: btoa(prefix), search: btoa(search), search_after: beyond };
  const { locks, matches, next, totals, searched_until } =
    /** @type {{ locks?: WireLock[], matches?: WirePlace[], next?: string, totals?: WireTotals, searched_until?: string }} */
    (await read("holdfast.v1.Inspector/Survey", { ...filter, order, after, limit: PAGE_LOCKS }));
  return {
    locks: (locks ?? []).map(lock),
    /** For each lock, the client that the search has found. */
    matches: (matches ?? []).map(match),
    searchedUntil: searched_until,
    next,
    total: Number(totals?.locks ?? 0),
    contended: Number(totals?.contended ?? 0),
    holders: Number(totals?.holders ?? 0),
    waiters: Number(totals?.waiters ?? 0),
  };
}

/**
 * One lock, and the places that have left it, newest first.
 * @param {Bytes} name
 */
export async function readLock(name) {
  const request = { name: btoa(name) };
  const answer = /** @type {{ lock: WireLock }} */ (await read("holdfast.v1.Locks/Get", request));
  const [present, history] = [lock(answer.lock), await readHistory(request)];
  // A place that ends between the calls is in both answers. It counts as present until the next read.
  const live = [...present.holders, ...present.waiters].filter((it) => !it.isDetached);
  const tokens = new Set(live.map((it) => it.token));
  return { lock: present, past: history.filter((it) => !tokens.has(it.token)) };
}

/**
 * The locks under `prefix` that were released last, each with its last holder.
 * @param {Bytes} prefix
 */
export async function readRecent(prefix) {
  const { locks, now_ms, now_unix_ms } =
    /** @type {{ locks?: { name: string, holder: WirePast }[], now_ms?: string, now_unix_ms?: string }} */
    (await read("holdfast.v1.Journal/Recent", { prefix: btoa(prefix) }));
  return (locks ?? []).map(({ name, holder }) => ({
    name: atob(name),
    ...pastPlace(holder, Number(now_ms ?? 0), Number(now_unix_ms)),
  }));
}

/** @param {{ name: string }} request */
async function readHistory(request) {
  const { places, now_ms, now_unix_ms } =
    /** @type {{ places?: WirePast[], now_ms?: string, now_unix_ms?: string }} */
    (await read("holdfast.v1.Inspector/History", request));
  return (places ?? []).map((it) => pastPlace(it, Number(now_ms ?? 0), Number(now_unix_ms)));
}

/** @param {WireLock} wire */
function lock(wire) {
  const holders = (wire.holders ?? (wire.holder ? [wire.holder] : [])).map(place);
  const waiters = (wire.waiters ?? []).map(place);
  const first = holders[0] ?? waiters[0];
  return {
    name: atob(wire.name ?? ""),
    kind: first && kind(first),
    holders,
    waiters,
    holding: Number(wire.holding ?? holders.length),
    heldWeight: Number(wire.held_weight ?? holders.length),
    waiting: Number(wire.waiting ?? 0),
    limit: Math.min(...holders.map((it) => it.limit), first?.limit ?? 1),
  };
}

/** @param {WirePlace} wire */
function match(wire) {
  const holds = wire.slot !== undefined && wire.waits_for === undefined;
  return wire.token ? { ...client(wire), holds } : undefined;
}

/** @param {Place} first */
function kind({ limit, request }) {
  if (limit === UNLIMITED) return "Read lock";
  if (limit > 1) return "Semaphore";
  if (request === "KIND_ONCE") return "Runs once";
  return request === "KIND_ELECTION" ? "Election" : "Lock";
}

/** @param {WireClient} wire */
function client(wire) {
  return {
    token: wire.token ?? "0",
    /** The best name that is known. Clients of etcd's API have no owner. */
    owner: wire.owner || wire.user || wire.client || "unknown client",
    label: wire.label ?? "",
    user: wire.user ?? "",
    address: wire.client ?? "",
    weight: wire.weight || 1,
    limit: wire.limit || 1,
    waitedMs: Number(wire.waited_ms ?? 0),
    heldMs: Number(wire.held_ms ?? 0),
  };
}

/** @param {WirePlace} wire */
function place(wire) {
  return {
    ...client(wire),
    lease: wire.lease ?? "0",
    ttlMs: Number(wire.ttl_seconds ?? 0) * 1000,
    leftMs: Number(wire.left_ms ?? 0),
    value: atob(wire.value ?? ""),
    request: wire.kind,
    isDetached: !wire.live,
    hasTimes: !wire.inferred,
    asked: wire.asked,
    /** Set if this holder still waits for another lock. Empty if the member hides that name. */
    missingName: wire.waits_for === undefined ? undefined : atob(wire.waits_for),
  };
}

/**
 * @param {WirePast} wire
 * @param {number} nowMs The present in cluster time.
 * @param {number} nowUnixMs
 */
function pastPlace(wire, nowMs, nowUnixMs) {
  // In cluster time, which leaves outages out, as the timeline does.
  const endedAgoMs = nowMs - Number(wire.ended_at_ms ?? 0);
  const endedUnixMs = Number(wire.ended_unix_ms ?? nowUnixMs - endedAgoMs);
  return {
    ...client(wire),
    wasGranted: wire.granted ?? false,
    endedAgoMs,
    endedUnixMs,
    exitCode: wire.exit_code,
    end: wire.end ?? "UNKNOWN",
    ender: {
      by: wire.by ?? "",
      user: wire.by_user ?? "",
      address: wire.by_client ?? "",
      reason: wire.reason ?? "",
    },
    asked: wire.asked ? { by: wire.asked_by, reason: wire.asked_reason } : undefined,
  };
}
