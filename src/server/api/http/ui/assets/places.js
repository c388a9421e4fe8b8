// Shows the parts of a place in a queue: its client, its lease, its times, and how it ended.

import { h } from "./dom.js";
import { duration, id } from "./format.js";
import { badge, faint, meter, NONE } from "./parts.js";
import { address } from "./route.js";
import { line, words } from "./text.js";

/** @import { Tone } from "./parts.js" */
/** @import { Client, Lock, PastPlace, Place } from "./read-locks.js" */

/** @type {Record<string, [text: string, tone: Tone] | undefined>} */
const ENDS = {
  RELEASED: ["Released", "neutral"],
  REVOKED: ["Lease revoked", "neutral"],
  ABANDONED: ["Disconnected", "neutral"],
  EXPIRED: ["Lease expired", "bad"],
  FORCED: ["Forced", "bad"],
  RELEASED_BY_OTHER: ["Released by another client", "bad"],
  DELETED: ["Key deleted", "bad"],
  DETACHED: ["Key overwritten", "bad"],
};

/**
 * The reasons of the end EXPIRED.
 * @type {Record<string, string | undefined>}
 */
const EXPIRY_REASONS = {
  unconfirmed: "Renewal unconfirmed",
  watchdog: "Stopped by watchdog",
  crashed: "Crashed",
  no_lease: "Expired: no lease passed",
};

/**
 * @param {PastPlace} place
 * @returns {{ text: string, tone: Tone }}
 */
export function ending(place) {
  const [text, tone] = ENDS[place.end] ?? ["Ended", "neutral"];
  const reason = place.end === "EXPIRED" ? EXPIRY_REASONS[place.ender.reason] : undefined;
  if (wasLost(place)) return { text: reason ?? text, tone: "bad" };
  if (place.exitCode) return { text: `Exit code ${place.exitCode}`, tone: "bad" };
  const gaveUp = !place.wasGranted && ["RELEASED", "REVOKED"].includes(place.end);
  return { text: gaveUp ? "Gave up" : text, tone };
}

/**
 * Whether the place ended against the client's will. Many clients release by revoking their lease.
 * @param {PastPlace} place
 */
export function wasLost({ end, user, ender }) {
  if (end === "REVOKED") return user !== "" && ender.user !== "" && user !== ender.user;
  return ENDS[end]?.[1] === "bad";
}

/** @param {Lock} lock */
export function kindBadge({ kind }) {
  return badge("neutral", kind ?? "Free");
}

/**
 * The client's name, its user if that is another, and its label.
 * @param {Client} client
 */
export function who(client) {
  const { owner, user } = client;
  const login = user !== "" && user !== owner && faint(" as ", words(user));
  return [words(owner), login, labelOf(client)];
}

/**
 * The label of the client's request, if it has one.
 * @param {Client} client
 */
export function labelOf({ label }) {
  return label !== "" && h("div.detail", {}, words(label));
}

/**
 * The other lock that a listed holder still waits for, if any.
 * @param {Place} place
 */
export function waitsFor({ missingName: name }) {
  if (name === undefined) return undefined;
  const other = name ? h("a.name", { href: address("locks", name) }, line(name)) : "another lock";
  return h("div.detail.waiting", {}, "Waits for ", other);
}

/**
 * The time until the lease expires. Clients renew after at most a third of the TTL, so less than
 * half is a sign of trouble.
 * @param {Place} place
 * @param {number} elapsedMs
 */
export function lease(place, elapsedMs) {
  if (place.isDetached) return badge("bad", "Key overwritten");
  if (place.ttlMs <= 0) return NONE;
  const leftMs = Math.max(0, place.leftMs - elapsedMs);
  // The tone follows the member's figure: a renewal may have happened since.
  const share = place.leftMs / place.ttlMs;
  const tone = share < 0.2 ? "bad" : share < 0.45 ? "warn" : "accent";
  const title = `Lease ${id(place.lease)}, with a TTL of ${duration(place.ttlMs)}`;
  return h("span.lease", { title }, meter(leftMs / place.ttlMs, tone), duration(leftMs));
}

/**
 * A time of `place` that is still running.
 * @param {Place | undefined} place
 * @param {"heldMs" | "waitedMs"} time
 * @param {number} elapsedMs
 */
export function running(place, time, elapsedMs) {
  if (time === "heldMs" && place?.missingName !== undefined) return NONE;
  return place?.hasTimes ? duration(place[time] + elapsedMs) : NONE;
}

/**
 * Who did something, and why.
 * @param {string} action
 * @param {{ by?: string | undefined, reason?: string | undefined }} request
 */
export function byWhom(action, { by, reason }) {
  return [action, by && " by ", by && words(by), reason && ": ", reason && words(reason)];
}
