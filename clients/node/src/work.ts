// Runs the application's work under a hold, and judges how it has ended.

import type { Work } from "./client.js";
import { runUnder } from "./context.js";
import { LockLost } from "./errors.js";
import type { Hold } from "./hold.js";

/** `isStopped`: the work was told to stop, or has lost its lock. */
export type Ending<T> = { isStopped: boolean; loss?: LockLost } & (
  | { value: T }
  | { error: unknown }
);

export async function run<T>(hold: Hold, work: Work<Hold, T>): Promise<Ending<T>> {
  let ending: { value: T } | { error: unknown };
  try {
    ending = { value: await runUnder(hold, () => work(hold)) };
  } catch (error) {
    ending = { error };
  }
  const isStopped = hold.signal.aborted;
  const loss = hold.end({ hasReturned: "value" in ending });
  return { ...ending, isStopped: isStopped || loss !== undefined, loss };
}

/** Work that returns after it was told to stop may have given up half way, so it has failed. */
export function resultOf<T>(hold: Hold, ending: Ending<T>): T {
  const { loss } = ending;
  if (!("error" in ending)) {
    if (ending.isStopped) throw loss ?? hold.signal.reason;
    return ending.value;
  }
  if (!loss || ending.error instanceof LockLost) throw ending.error;
  throw new LockLost(loss.message, { cause: ending.error });
}
