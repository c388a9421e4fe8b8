// What the client knows about the code that makes a call: its place in the source, and its locks.

import { AsyncLocalStorage } from "node:async_hooks";
import type { Hold } from "./hold.js";

const enclosing = new AsyncLocalStorage<readonly Hold[]>();
const IS_CHEAP = Number.parseInt(process.versions.node, 10) >= 24;
let running = 0;

/**
 * Runs `work`, so that the calls that it makes have `hold` among their enclosing holds.
 *
 * Before Node 24, an enabled storage slows every promise of the process. So it is disabled between
 * jobs, and there leaders and shards, whose work lasts, do not use it.
 */
export async function runUnder<T>(hold: Hold, work: () => T | PromiseLike<T>): Promise<T> {
  if (!hold.isJob && !IS_CHEAP) return work();
  running++;
  try {
    return await enclosing.run([...enclosingHolds(), hold], work);
  } finally {
    if (--running === 0) enclosing.disable();
  }
}

/** The holds whose work makes the present call and has not ended, the outermost first. */
export function enclosingHolds(): Hold[] {
  return (enclosing.getStore() ?? []).filter((it) => it.isWorking);
}

/** Returns a function that names the code that has called `method`, as a stack trace does. */
export function callSite(method: (...parameters: never[]) => unknown): () => string | undefined {
  const trace: { stack?: unknown } = {};
  Error.captureStackTrace(trace, method);
  // Formatting costs most, and only a warning needs it.
  return () => /^\s+at (.+)/m.exec(String(trace.stack))?.[1];
}
