// When to renew, hedge and back off. All times are milliseconds. This file has no I/O.

/** A longer TTL makes no timer longer. */
export const MAX_TIMED_TTL_MS = 60_000;
/** An attempt to connect or to renew is abandoned only after this time. */
export const ATTEMPT_MS = 60_000;
/** How many attempts may run at once, if they cannot choose their member. */
export const MAX_HEDGED = 8;
/** Fewer addresses may be proxies, at which a new connection can reach another member. */
export const LEAST_DIRECT_ADDRESSES = 3;
/** A call that has waited this long starts a check of its member, and each step of that takes so long. */
export const CHECK_MS = 500;
/** A stream that ends earlier counts as a failure, and is followed by a backoff. */
export const STABLE_MS = 1_000;
const LEAST_DELAY_MS = 100;
const IDLE_HEDGING_MS = { least: 2_000, most: 10_000 };
const MAX_CALL_PAUSE_MS = 1_000;
const MAX_PROMPT_MS = 1_000;
const JITTER = 0.25;

/** Whether the endpoints are members, and no proxies. */
export function isDirect(endpoints: readonly string[]): boolean {
  return endpoints.length >= LEAST_DIRECT_ADDRESSES;
}

export function timed(ttlMs: number): number {
  return Math.min(ttlMs, MAX_TIMED_TTL_MS);
}

/** How long an attempt runs alone. `leftMs` is the time until a hold ends, if there is one. */
export function hedgingDelay(lastedMs: number, leftMs: number): number {
  if (leftMs < Infinity) return Math.max(leftMs / 3, LEAST_DELAY_MS);
  return Math.min(Math.max(lastedMs, IDLE_HEDGING_MS.least), IDLE_HEDGING_MS.most);
}

/** The pause after a round of failures. It doubles, because it is as long as the search so far. */
export function backoff(lastedMs: number, leftMs: number, ttlMs: number): number {
  const grown = Math.max(lastedMs, LEAST_DELAY_MS);
  const pause = Math.min(grown, timed(ttlMs) / 3, hedgingDelay(lastedMs, leftMs));
  return pause * (1 - JITTER * Math.random());
}

/** The least time between the attempts of one call, once it has tried each address. */
export function callPause(lastedMs: number): number {
  return Math.min(Math.max(lastedMs, LEAST_DELAY_MS), MAX_CALL_PAUSE_MS);
}

/** When a renewal is late, if the one before it took `tookMs`. */
export function renewalPatience(ttlMs: number, tookMs: number, hasHolds: boolean): number {
  const mostMs = hasHolds ? timed(ttlMs) / 3 : ATTEMPT_MS;
  return Math.max(timed(ttlMs) / 6, Math.min(2 * tookMs, mostMs));
}

/** The same for an answer for which a caller is waiting. */
export function callPatience(ttlMs: number, tookMs: number): number {
  const least = Math.min(timed(ttlMs) / 6, IDLE_HEDGING_MS.least);
  return Math.max(least, Math.min(2 * tookMs, timed(ttlMs)));
}

/** A member that answers within this time is not overloaded. */
export function promptAnswer(ttlMs: number): number {
  return Math.min(ttlMs / 20, MAX_PROMPT_MS);
}

/** While all its attempts are silent, a holder adds one at each address this often at most. */
export function redialInterval(ttlMs: number): number {
  return timed(ttlMs) / 12;
}
