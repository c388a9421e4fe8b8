// A test that starts a real member, and takes the lock away from the work.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect, LockLost } from "holdfast-client";

test("the export stops after a loss", async (context) => {
  const member = spawn("holdfast", ["test-member"]);
  context.after(() => member.stdin.end());
  const [endpoints] = await once(createInterface(member.stdout), "line");
  const hf = await connect({ endpoints });
  const exporting = hf.lock("export", async ({ signal }) => {
    member.stdin.write(`take ${Buffer.from("export").toString("hex")}\n`);
    await sleep(60_000, null, { signal }); // The next renewal finds the loss, within a quarter of the TTL.
  });
  await assert.rejects(exporting, LockLost);
  await hf.close();
});
