import assert from "node:assert/strict";
import { test } from "node:test";
import { pauseUntil } from "../src/clock.js";
import type { Response } from "../src/worker/wire.js";
import { grantOf, json, problem, silence, TTL_MS, VALID_MS, World } from "./world.js";

test("all holds are renewed together after a quarter of the TTL, within the members' limit", async () => {
  const world = await World.connected();
  const began = world.clock.now();
  await world.hold();
  await world.clock.advance(1_000);
  for (let count = 1; count < 300; count++) await world.hold({ name: `lock-${count}` });
  await world.clock.advance(TTL_MS / 2 - 1_000);
  const sent = world.received("renew").map((it) => [it.at - began, it.body.handles?.length]);
  assert.deepEqual(sent.flat(), [7_500, 256, 7_500, 44, 15_000, 256, 15_000, 44]);
});

test("a leader's earlier renewal ends the pause before that of a lock", async () => {
  const world = await World.connected();
  const began = world.clock.now();
  await world.hold();
  await world.hold({ name: "leader", value: "" });
  await world.clock.advance(2_000);
  assert.equal(world.received("renew")[0]?.at, began + 2_000);
});

test("a late renewal is hedged, and its answer counts from its own sending", async () => {
  const world = await World.connected();
  const { lease } = await world.hold();
  const sentAt = world.clock.now() + TTL_MS / 4;
  world.script = async ({ member }) => {
    await (member === "a" ? pauseUntil(world.clock, sentAt + 6_000) : silence());
    return undefined;
  };
  await world.clock.advance(TTL_MS / 4 + 6_000);
  const sent = world.received("renew").map((it) => `${it.member}@${it.at - sentAt}`);
  assert.deepEqual(sent, ["a@0", "b@5000"]);
  assert.equal(lease.stopAt, sentAt + VALID_MS);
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
  const before = world.dialed.length;
  world.script = () => (world.received("renew").length <= 6 ? silence() : undefined);
  await world.clock.advance(TTL_MS);
  assert.ok(held.isValid());
  assert.equal(world.dialed.length - before, 7);
});

const REFUSALS: Record<string, Response> = {
  "a 400 for the whole request": problem(400, "bad_request"),
  "a 410 for the whole request": problem(410, "lost"),
  "a refused login": problem(401, "unauthenticated"),
  "a member without a leader": problem(503, "unavailable"),
  "a proxy's error": { status: 502, headers: {}, body: {} },
  "a proxy's page": { status: 200, headers: { "content-type": "text/html" }, body: {} },
  "too few answers": json(200, { holds: [] }),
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

test("the answer for one handle concerns only its hold", async () => {
  const world = await World.connected();
  const [lost, denied, kept] = [
    await world.hold({ name: "lost" }),
    await world.hold({ name: "denied" }),
    await world.hold({ name: "kept" }),
  ];
  const answer = (it: string) => (it === "kept" ? grantOf(it) : { error: it, message: it });
  world.script = ({ body }) => json(200, { holds: body.handles?.map(answer) });
  await world.clock.advance(TTL_MS / 4);
  assert.deepEqual([lost.isValid(), denied.isValid()], [false, true]);
  await assert.rejects(world.service.put("k", new Uint8Array(), lost.hold), { code: "lost" });
  await world.clock.advance(TTL_MS);
  assert.deepEqual([denied.isValid(), kept.isValid()], [false, true]);
  assert.ok(world.received("renew").length <= 2 + TTL_MS / 1_000);
});

test("a loss by the clock is final, but the lock is renewed until its release", async () => {
  const world = await World.connected();
  const held = await world.hold();
  world.script = () => problem(503, "unavailable");
  await world.clock.advance(VALID_MS);
  world.script = () => undefined;
  await world.clock.advance(TTL_MS);
  const before = world.received("renew").length;
  await world.clock.advance(TTL_MS);
  assert.equal(held.isValid(), false);
  assert.equal(world.received("renew").length, before + 4);
  await world.service.release(held.hold);
  await world.clock.advance(TTL_MS);
  assert.equal(world.received("renew").length, before + 4);
});

test("an outage without a leader costs few requests and one connection for each member", async () => {
  const world = await World.connected();
  const held = await world.hold();
  const before = world.dialed.length;
  world.script = () => problem(503, "unavailable");
  await world.clock.advance(TTL_MS / 4 + 10_000);
  assert.equal(world.dialed.length - before, 3);
  assert.ok(world.received("renew").length <= 3 * 14);
  world.script = () => undefined;
  await world.clock.advance(TTL_MS);
  assert.ok(held.isValid());
});

test("the watchdog ends only the hold without progress, and renews it no more", async () => {
  const world = await World.connected({ watchdogMs: 10_000 });
  const [stuck, busy] = [await world.hold({ name: "stuck" }), await world.hold({ name: "busy" })];
  await world.clock.advance(9_000);
  busy.lease.progress(world.clock.now());
  await world.clock.advance(9_000);
  assert.deepEqual([stuck.isValid(), busy.isValid()], [false, true]);
  assert.deepEqual(world.received("renew").at(-1)?.body.handles, ["busy"]);
  assert.deepEqual(world.received("release"), []);
});

test("a leader renews every 2 s, and reports a request to release once", async () => {
  const world = await World.connected();
  await world.hold({ name: "a", value: "" });
  const asked = { by: "operator", reason: "why" };
  world.script = () => json(200, { holds: [{ ...grantOf("a"), asked }] });
  await world.clock.advance(6_000);
  assert.equal(world.received("renew").length, 3);
  assert.deepEqual(world.notices, [{ kind: "asked", hold: 1, ask: asked }]);
});

test("no renewal is so large that it must wait for a member's memory", async () => {
  const world = await World.connected();
  for (let count = 0; count < 200; count++) await world.hold({ name: `${count}`.padEnd(173) });
  await world.clock.advance(TTL_MS / 4);
  const bodies = world.received("renew").map((it) => it.body);
  assert.deepEqual(
    bodies.map((it) => it.handles?.length),
    [93, 93, 14],
  );
  assert.ok(bodies.every((it) => JSON.stringify(it).length <= 16_384));
});
