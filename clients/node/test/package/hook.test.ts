// The hook and labels, where the drivers' protocol cannot show them.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { startTestMember } from "../../src/index.js";

const PATIENT = { timeoutMs: 60_000, onEvent() {} };

test("each phase of each kind of call runs in the context of its caller", async () => {
  await using member = await startTestMember();
  const context = new AsyncLocalStorage<string>();
  const phases: Record<string, string[]> = {};
  const hf = await member.connect({
    ...PATIENT,
    onLock(event) {
      const caller = context.getStore() ?? "none";
      if (event.phase === "requested") event.label = caller;
      phases[caller] = [...(phases[caller] ?? []), event.phase];
    },
  });
  const holders: Record<string, string> = {};
  async function look({ name }: { name: string }): Promise<void> {
    const [holder] = (await hf.queue(name)).holders;
    holders[name] = `${holder?.kind} of ${holder?.label}`;
  }
  const calls = {
    lock: () => hf.lock("a", { value: "v" }, look),
    async acquire() {
      await using held = await hf.acquire("b");
      await look(held);
    },
    lead: () => hf.lead("c", look),
    // The second call makes no request.
    once: () => hf.once("d", "1", look).then(() => hf.once("d", "1", look)),
    shards: () =>
      assert.rejects(hf.shards("e", { count: 1 }, (it) => look(it).then(() => assert.fail()))),
  };
  await Promise.all(Object.entries(calls).map(([name, call]) => context.run<unknown>(name, call)));
  const all = Object.keys(calls).map((it) => [it, ["requested", "waited", "held"]]);
  assert.deepEqual(phases, Object.fromEntries(all));
  assert.deepEqual(holders, {
    a: "lock of lock",
    b: "lock of acquire",
    c: "election of lead",
    d: "once of once",
    "e/shard-0": "lock of shards",
  });
});
