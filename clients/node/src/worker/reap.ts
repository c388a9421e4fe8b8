// Notes the session's lease for `holdfast reap`, which revokes it when this process has ended. The
// folder's path leads through a descriptor, so it exists only in a process whose end reap can prove.

import { unlink, writeFile } from "node:fs/promises";
import type { Log } from "../messages.js";

export async function noteForReap(folder: string, lease: string, log: Log): Promise<void> {
  await writeFile(pathOf(folder, lease), "").catch(({ code }) => {
    const text =
      "holdfast reap cannot free this process's locks, which must inherit the descriptor";
    log("reap", `${text} in HOLDFAST_REAP: ${code}`);
  });
}

/** A note that stays only costs reap a call. */
export async function forgetForReap(folder: string, lease: string): Promise<void> {
  await unlink(pathOf(folder, lease)).catch(() => {});
}

function pathOf(folder: string, lease: string): string {
  return `${folder}/${BigInt(lease).toString(16)}`;
}
