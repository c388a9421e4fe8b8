// Reads the condition of the cluster, the addresses of its members, and the rights of the user.

import { call, login, read } from "./api.js";
import { id } from "./format.js";

/** @import { Span } from "./bytes.js" */

/**
 * @typedef {Partial<Record<"used_bytes" | "needed_bytes" | "limit_bytes" | "locks_held"
 *   | "lock_waiters" | "last_backup_unix_seconds", string> & { compacts_when_full: boolean,
 *   alarms: { name: string }[], certificates: { expires_unix_seconds: string }[] }>} WireReport
 * @typedef {{ id: string, name?: string, is_voter?: boolean, answers?: boolean, release?: string,
 *   lag_entries?: string, report?: WireReport }} WireMember
 * @typedef {{ members?: WireMember[], leader_id?: string, failure_tolerance?: number,
 *   problems?: string[], notes?: string[], newest?: WireReport }} WireOverview
 * @typedef {{ key?: string, range_end?: string }} WireSpan
 */

/** @typedef {Awaited<ReturnType<typeof readOverview>>} Overview */
/** @typedef {ReturnType<typeof member>} Member */
/** @typedef {Awaited<ReturnType<typeof readRights>>} Rights */
/** @typedef {Awaited<ReturnType<typeof readPages>>} Pages */

/** What `holdfast status` shows. It needs neither a login nor a quorum. */
export async function readOverview() {
  const wire = /** @type {WireOverview} */ (await call("holdfast.v1.Monitor/Overview", {}));
  const { members = [], newest = {} } = wire;
  /** @param {"limit_bytes" | "last_backup_unix_seconds"} field */
  const reported = (field) => members.map((it) => Number(it.report?.[field] ?? 0)).filter(Boolean);
  const [limits, backups] = [reported("limit_bytes"), reported("last_backup_unix_seconds")];
  return {
    members: members.map((it) => member(it, wire.leader_id)),
    hasQuorum: wire.leader_id !== undefined,
    failureTolerance: wire.failure_tolerance ?? 0,
    problems: wire.problems ?? [],
    notes: wire.notes ?? [],
    usedBytes: Number(newest.used_bytes ?? 0),
    liveBytes: newest.compacts_when_full ? Number(newest.needed_bytes ?? 0) : undefined,
    limitBytes: limits.length > 0 ? Math.min(...limits) : undefined,
    alarms: [...new Set(newest.alarms?.map((it) => it.name))],
    lastBackupUnixMs: backups.length > 0 ? Math.max(...backups) * 1000 : undefined,
    locksHeld: Number(newest.locks_held ?? 0),
    lockWaiters: Number(newest.lock_waiters ?? 0),
  };
}

/**
 * @param {WireMember} wire
 * @param {string | undefined} leaderId
 */
function member(wire, leaderId) {
  const ends = (wire.report?.certificates ?? []).map((it) => Number(it.expires_unix_seconds));
  let role = wire.id === leaderId ? "Leader" : "Follower";
  if (!wire.answers || !leaderId) role = "Voter";
  if (!wire.is_voter) role = "Learner";
  return {
    id: wire.id,
    name: wire.name ?? id(wire.id),
    role,
    isUp: wire.answers ?? false,
    release: wire.release,
    lagEntries: wire.lag_entries === undefined ? undefined : Number(wire.lag_entries),
    certificateEndUnixMs: ends.length > 0 ? Math.min(...ends) * 1000 : undefined,
  };
}

/** Where each member serves this page. */
export async function readPages() {
  const { header, members } =
    /** @type {{ header: { member_id: string },
     *   members: { ID: string, name?: string, clientURLs?: string[] }[] }} */
    (await call("v3/cluster/member/list", {}));
  return members.flatMap(({ ID, name, clientURLs }) => {
    // A member can advertise any text, and a link to `javascript:` would run it.
    const url = clientURLs?.find((it) => /^https?:\/\//.test(it) && URL.canParse(it));
    if (!url) return [];
    const { origin } = new URL(url);
    return { id: ID, name: name ?? id(ID), origin, isThis: ID === header.member_id };
  });
}

/** `user` is absent while authentication is off. */
export async function readRights() {
  const wire = /** @type {{ user?: string, readable?: WireSpan[], writable?: WireSpan[] }} */ (
    await read("holdfast.v1.Inspector/Rights", {})
  );
  if (!wire.user) login.isNeeded = false;
  const spans = (/** @type {WireSpan[]} */ all = []) => (wire.user ? all : [{}]).map(span);
  return { user: wire.user, readable: spans(wire.readable), writable: spans(wire.writable) };
}

/**
 * @param {WireSpan} wire
 * @returns {Span}
 */
function span({ key = "", range_end }) {
  const end = atob(range_end ?? "");
  return { start: atob(key), end: end === "\0" || end === "" ? undefined : end };
}
