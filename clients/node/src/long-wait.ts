// Looks after a wait that lasts. It fails one for the caller's own lock, and warns once of any other,
// so that two such lines in a log show a deadlock. The holder that causes one gets a warning too.

import type { Clock } from "./clock.js";
import { InvalidArgument } from "./errors.js";
import type { Hold } from "./hold.js";
import {
  type Blocking,
  EXPLAIN_MS,
  type Log,
  type Obstacle,
  type Terms,
  type Wish,
} from "./messages.js";
import { labelled } from "./text.js";

const LONG_MS = 30_000;
/**
 * Node cannot show whether work awaits a request, or only starts it for later. Such work usually ends
 * soon, so a request for its own lock fails only after this time.
 */
const REENTRY_MS = 5_000;

type Own = Pick<Hold, "name" | "places" | "isWorking">;

export interface Waiter {
  /** The caller's own holds. */
  outer: Own[];
  /** Names its place in the source. */
  site(): string | undefined;
  /** Asks for the obstacle. */
  explain(): void;
  /** The latest one that a member has named. */
  obstacle(): Obstacle | undefined;
}

/** Returns a function to call when the wait is over. */
export function warnOfLongWait(
  clock: Clock,
  log: Log,
  { terms, waitMs }: Pick<Wish, "terms" | "waitMs">,
  waiter: Waiter,
): () => void {
  // A wait that ends by then names the holder in its error.
  if (waitMs <= LONG_MS) return () => {};
  let cancel = clock.at(clock.now() + LONG_MS - EXPLAIN_MS, () => {
    cancel = clock.at(clock.now() + EXPLAIN_MS, () => log("waiting", describe(terms, waiter)));
    waiter.explain();
  });
  return () => cancel();
}

/** Calls `fail` if `outer` keeps the request waiting. Returns a function to call when the wait is over. */
export function refuseReentry(
  clock: Clock,
  terms: Terms,
  outer: Own[],
  fail: (error: InvalidArgument) => void,
): () => void {
  if (reentered(terms, outer) === undefined) return () => {};
  return clock.at(clock.now() + REENTRY_MS, () => {
    const name = reentered(terms, outer);
    const text =
      `the enclosing work holds ${name}, and locks are not reentrant: pass its guard to the inner ` +
      "code, or set waitMs if that work does not await this call";
    if (name !== undefined) fail(new InvalidArgument(text));
  });
}

function reentered({ claims }: Terms, outer: Own[]): string | undefined {
  return claims.find((claim) => {
    const own = outer.flatMap((it) => (it.isWorking && it.places.get(claim.name)) || []);
    const weight = own.reduce((sum, it) => sum + it.weight, claim.weight);
    return weight > Math.min(claim.limit, ...own.map((it) => it.limit));
  })?.name;
}

function describe({ claims, label }: Terms, { outer, site, obstacle }: Waiter): string {
  const quoted = (all: { name: string }[]) => all.map((it) => `"${it.name}"`).join(", ");
  const { name, holder } = obstacle() ?? {};
  const subject = claims.length > 1 ? `"${name}"` : "it";
  const parts = [
    `still waiting for lock ${quoted(claims)}${labelled(label)} after ${LONG_MS / 1000} s`,
    holder
      ? `${subject} is held by ${holder.owner}${labelled(holder.label)} (token ${holder.token})`
      : "its holder is unknown",
  ];
  const own = outer.filter((it) => it.isWorking);
  if (own.length > 0) parts.push(`this caller holds ${quoted(own)}`);
  const place = site();
  if (place) parts.push(`it asked at ${place}`);
  return parts.join("; ");
}

/** The warning for a hold with this label, which the code at `place` has taken. */
export function describeBlocking(blocking: Blocking, label: string, place?: string): string {
  const { name, heldMs, waitedMs, waiting, gaveUp, waiter } = blocking;
  const seconds = (ms: number) => `${Math.floor(ms / 1000)} s`;
  const parts = [
    `"${name}"${labelled(label)} has kept others waiting for ${seconds(waitedMs)}`,
    `it has been held for ${seconds(heldMs)}`,
    `${waiting} still waiting, ${gaveUp} gave up`,
  ];
  const role = waiting > 0 ? "the first waiter is" : "the last waiter was";
  if (waiter) parts.push(`${role} ${waiter.owner}${labelled(waiter.label)}`);
  if (place) parts.push(`it was taken at ${place}`);
  return parts.join("; ");
}
