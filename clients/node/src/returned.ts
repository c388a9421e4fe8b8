// What the work of `once` has returned may still be running. Only finished work is a success.

import { ChildProcess } from "node:child_process";

/** Waits for all that `value` stands for, and then throws the first failure or returns it. */
export async function completed<T>(value: T): Promise<T> {
  const parts: unknown[] = Array.isArray(value) ? value : [value];
  const running = parts.filter((it) => it instanceof Promise || it instanceof ChildProcess);
  const ends = await Promise.allSettled(running.map(async (it) => endOf(await it)));
  for (const end of ends) if (end.status === "rejected") throw end.reason;
  return value;
}

/** Work that has waited for a process has judged it too. */
async function endOf(part: unknown): Promise<void> {
  if (!(part instanceof ChildProcess) || part.exitCode !== null || part.signalCode !== null) return;
  let failure: unknown;
  const end = await new Promise((resolve) => {
    part.on("exit", (code, signal) => resolve(signal ?? code));
    part.on("error", (error) => {
      failure ??= error;
      // An abort is an error too, but only a process that has not started has no exit.
      if (part.pid === undefined) resolve(undefined);
    });
  });
  if (end !== 0) throw failure ?? new Error(`${part.spawnfile} has ended with ${end}`);
}
