import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { enclosingHolds, runUnder } from "../src/context.js";
import type { Hold } from "../src/hold.js";

function holdOf(name: string, isJob = true): Hold {
  return { name, isJob, isWorking: true } as Hold;
}

async function namesLater(): Promise<string[]> {
  await nextTurn();
  return enclosingHolds().map((it) => it.name);
}

test("the storage is disabled when the last job ends, and serves the next", async (context) => {
  const disable = context.mock.method(AsyncLocalStorage.prototype, "disable");
  for (const round of [1, 2]) {
    const failing = runUnder(holdOf("failing"), () => assert.fail("at once"));
    const lasting = runUnder(holdOf("outer"), async () => {
      await runUnder(holdOf("finished"), nextTurn);
      return runUnder(holdOf("inner"), namesLater);
    });
    await assert.rejects(failing);
    const before = disable.mock.callCount();
    assert.deepEqual(await lasting, ["outer", "inner"]);
    assert.equal(disable.mock.callCount(), before + 1, `round ${round}`);
  }
});

const skip = Number.parseInt(process.versions.node, 10) >= 24;

test("before Node 24, a leader does not enable the storage", { skip }, async (context) => {
  const run = context.mock.method(AsyncLocalStorage.prototype, "run");
  await runUnder(holdOf("leader", false), nextTurn);
  assert.equal(run.mock.callCount(), 0);
});
