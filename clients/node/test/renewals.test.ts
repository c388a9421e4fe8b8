// tests/clients has the rules of the session protocol. These need a clock that costs no time.

import assert from "node:assert/strict";
import { test } from "node:test";
import type { Response } from "../src/worker/wire.js";
import { NO_LEADER, problem, silence, TTL_MS, VALID_MS, World } from "./world.js";

test("one Ping in each quarter of the TTL renews all holds and waits", async () => {
  const world = await World.connected();
  const began = world.clock.now();
  const first = await world.hold();
  world.busy.add("busy");
  for (let count = 0; count < 1_000; count++) world.acquire("busy");
  await world.clock.advance(TTL_MS / 2);
  assert.deepEqual(
    world.received("ping").map((it) => it.at - began),
    [7_500, 15_000],
  );
  assert.equal(first.lease.stopAt, began + 15_000 + VALID_MS);
  assert.equal(world.received("enter").length, 1_001);
});

test("a hold outlasts two silent members, and stays with the third", async () => {
  const world = await World.connected();
  const held = await world.hold();
  await world.clock.advance(TTL_MS / 4);
  world.silent.add("a").add("b");
  await world.clock.advance(TTL_MS);
  const connections = world.dialed.length;
  await world.clock.advance(3 * TTL_MS);
  assert.ok(held.isValid());
  assert.equal(world.dialed.length, connections);
});

test("behind one address, a silent connection is replaced until a member answers", async () => {
  const world = await World.connected({ endpoints: "proxy" });
  const held = await world.hold();
  world.script = () => (world.received("attach").length < 6 ? silence() : undefined);
  await world.clock.advance(TTL_MS);
  assert.ok(held.isValid());
  assert.equal(new Set(world.received("attach").map((it) => JSON.stringify(it.body))).size, 1);
});

const REFUSALS: Record<string, Response> = {
  "a bad request": problem(3, "BAD_REQUEST"),
  "a refused token": problem(16, "UNAUTHENTICATED"),
  "a member without a leader": NO_LEADER,
  "a proxy's error": { status: 502, headers: {}, body: {} },
  "a proxy's page": { status: 200, headers: { "content-type": "text/html" }, body: {} },
};
for (const [what, refusal] of Object.entries(REFUSALS)) {
  test(`${what} is no loss`, async () => {
    const world = await World.connected();
    const held = await world.hold();
    world.script = ({ member }) => (member === "c" ? undefined : refusal);
    await world.clock.advance(2 * TTL_MS);
    assert.ok(held.isValid());
  });
}

test("a loss by the clock is final, but the lock is kept until its release, and then reported", async () => {
  const world = await World.connected();
  const held = await world.hold();
  world.script = () => NO_LEADER;
  await world.clock.advance(VALID_MS);
  world.script = () => undefined;
  await world.clock.advance(2 * TTL_MS);
  assert.deepEqual([held.isValid(), world.received("leave")], [false, []]);
  await world.during(0, world.service.release(held.hold, { lost: "unconfirmed" }));
  const [leave, report] = world.received("leave", "Report");
  assert.equal(leave?.verb, "leave");
  assert.deepEqual(report?.body, { holds: [{ name: btoa("a"), token: 5, cause: "UNCONFIRMED" }] });
});

test("an outage without a leader costs few requests", async () => {
  const world = await World.connected();
  const held = await world.hold();
  world.script = () => NO_LEADER;
  await world.clock.advance(TTL_MS / 4 + 10_000);
  assert.ok(world.received("attach").length <= 3 * 14);
  world.script = () => undefined;
  await world.clock.advance(TTL_MS);
  assert.ok(held.isValid());
});

test("the watchdog ends only the hold without progress, and frees its lock a TTL later", async () => {
  const world = await World.connected({ watchdogMs: 10_000 });
  const [stuck, busy] = [await world.hold("stuck"), await world.hold("busy")];
  const work = async (ms: number) => {
    for (let left = ms; left > 0; left -= 1_000) {
      busy.lease.progress(world.clock.now());
      await world.clock.advance(1_000);
    }
  };
  await work(9_000 + TTL_MS);
  assert.deepEqual([stuck.isValid(), world.received("leave")], [false, []]);
  await work(1_000);
  assert.deepEqual(
    world.received("leave").map((it) => it.body),
    [{ id: 1 }],
  );
  assert.ok(busy.isValid());
});

test("a Send that is late or fails is repeated, and its commands arrive once", async () => {
  const world = await World.connected();
  world.delaysMs.set("a", 600);
  await world.during(600, world.acquire("late").granted);
  assert.ok(world.received("Send").length > 1);
  world.delaysMs.clear();
  world.resetting.add("a");
  const { granted } = world.acquire("failed");
  await world.clock.advance(50);
  world.resetting.clear();
  await world.during(100, granted);
  await world.clock.advance(1_000);
  assert.deepEqual([world.received("enter").length, world.received("attach")], [2, []]);
});
