// One call of `once`: its attempts, and the record of each result.

import type { Work } from "./client.js";
import { systemClock as clock } from "./clock.js";
import { enclosingHolds } from "./context.js";
import type { Engine, Origin } from "./engine.js";
import { Closed, HoldfastError, messageOf, typeOf, Unrecorded } from "./errors.js";
import { Hold } from "./hold.js";
import type { Outcome } from "./messages.js";
import type { Done, OnceOptions } from "./options.js";
import { completed } from "./returned.js";
import { duration } from "./settings.js";
import { DEFAULT_ATTEMPTS, onceTermsOf } from "./terms.js";
import { type Ending, resultOf, run } from "./work.js";

const ASSUMED_WORK_MS = 3_600_000;
const ASSUMED_OUTAGE_MS = 60_000;
const MAX_DETAIL_CHARS = 256;

export async function runOnce<T>(
  engine: Engine,
  name: string,
  id: string,
  options: OnceOptions,
  work: Work<Hold, T>,
): Promise<Done<T>> {
  const { attempts = DEFAULT_ATTEMPTS, signal } = options;
  const terms = onceTermsOf(name, id, options);
  const pauseMs = duration("retryPauseMs", options.retryPauseMs) ?? 0;
  const { ttlMs } = engine;
  const expected = attempts === Infinity ? DEFAULT_ATTEMPTS : attempts;
  const usualWaitMs = expected * (ASSUMED_WORK_MS + 2 * ttlMs + pauseMs) + ASSUMED_OUTAGE_MS;
  const { waitMs = usualWaitMs } = options;
  const offerMs = Math.max(waitMs, ttlMs + ASSUMED_OUTAGE_MS);
  const endAt = clock.now() + waitMs;
  const isPatient = options.waitMs !== undefined || pauseMs > 0;
  const fullStoreMs = isPatient ? Infinity : ASSUMED_OUTAGE_MS;
  const enter = (leftMs: number, origin: Origin) =>
    engine.enter({ terms, waitMs: leftMs, fullStoreMs }, origin);
  // A drain ends the retries even inside a job.
  const retry = { signal, outer: [] };

  const mayHang = options.waitMs === undefined;
  let turn = await enter(waitMs, { signal, outer: enclosingHolds(), mayHang });
  while (turn instanceof Hold) {
    const hold = turn;
    const ending = await run(hold, async (attempt) => completed(await work(attempt)));
    const hasFailed = "error" in ending;
    const mayRetry = !ending.isStopped && engine.admits(retry) && hold.attempt < attempts;
    const keeps = hasFailed && pauseMs > 0 && mayRetry;
    let retries = false;
    try {
      if (!ending.loss) retries = (await record(engine, hold, ending, keeps, offerMs)) && keeps;
      if (retries) await engine.pause(Math.min(clock.now() + pauseMs, endAt), retry);
    } finally {
      await hold.release();
    }
    if (!hasFailed || !retries || clock.now() >= endAt) {
      return { ran: true, attempt: hold.attempt, value: resultOf(hold, ending) };
    }
    turn = await enter(Math.max(endAt - clock.now(), 0), retry).catch((error) => {
      // Callers take the error of a wait to mean that no work has run.
      throw error instanceof HoldfastError && !(error instanceof Closed) ? ending.error : error;
    });
  }
  return { ran: false, attempt: turn.done };
}

/** Returns whether the result is recorded. Only an unrecorded success is an error of its own. */
async function record<T>(
  engine: Engine,
  hold: Hold,
  ending: Ending<T>,
  keeps: boolean,
  offerMs: number,
): Promise<boolean> {
  const outcome: Outcome = { result: "succeeded" };
  const hasFailed = "error" in ending || ending.isStopped;
  if (hasFailed) {
    const cause = "error" in ending ? ending.error : hold.signal.reason;
    outcome.result = "failed";
    // An error's text can have a password, so only the caller gets that.
    outcome.detail = (hold.detail || typeOf(cause))
      .slice(0, MAX_DETAIL_CHARS)
      .replace(/\p{Cs}/gu, "");
  }
  if (keeps) outcome.keepsLock = true;
  engine.offers.set(hold, outcome);
  try {
    await engine.bridge.call("record", hold.handle, outcome, offerMs);
    return true;
  } catch (error) {
    const text = engine.reportUnrecorded(hold, outcome, messageOf(error));
    if (hasFailed) return false;
    throw new Unrecorded(text, { cause: error });
  } finally {
    engine.offers.delete(hold);
  }
}
