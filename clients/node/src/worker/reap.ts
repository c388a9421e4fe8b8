// Notes each hold for `holdfast reap`, which frees it when this process has ended. The folder's
// path leads through a descriptor, so it exists only in a process whose end reap can prove.

import { unlink, writeFile } from "node:fs/promises";
import type { Log } from "../messages.js";

/** This beginning of a handle identifies its lease. */
const DIGITS = 32;
let hasWarned = false;

export async function noteForReap(folder: string, handle: string, log: Log): Promise<void> {
  // The error's message has the path, and so the secret of the handle.
  await writeFile(`${folder}/${handle.slice(0, DIGITS)}`, "").catch(({ code }) => {
    const text =
      "holdfast reap cannot free this process's locks, which must inherit the descriptor";
    if (!hasWarned) log("reap", `${text} in HOLDFAST_REAP: ${code}`);
    hasWarned = true;
  });
}

/** A note that stays only costs reap a call. */
export async function forgetForReap(folder: string, handle: string): Promise<void> {
  await unlink(`${folder}/${handle.slice(0, DIGITS)}`).catch(() => {});
}
