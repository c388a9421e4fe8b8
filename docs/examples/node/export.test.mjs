// A test that starts a real member, and takes the lock away from the work.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { LockLost, startTestMember } from "holdfast-client";

test("the export stops after a loss", async (context) => {
  const member = await startTestMember({ isolate: true }); // No client can reach a real cluster.
  context.after(() => member.close());
  const hf = await member.connect();
  const exporting = hf.lock("export", async ({ signal }) => {
    await member.takeAway("export");
    await sleep(60_000, null, { signal });
  });
  await assert.rejects(exporting, LockLost);
});
