import assert from "node:assert/strict";
import { test } from "node:test";
import { pauseUntil } from "../src/clock.js";
import { json, problem, type Script, silence, TTL_MS, World } from "./world.js";

const VALUE = new Uint8Array([1]);
const ONCE = { name: "job", once: "today" };

function busy(world: World): Script {
  return async ({ verb, body, at }) => {
    if (verb !== "acquire") return undefined;
    await pauseUntil(world.clock, at + Number(body.wait_seconds) * 1000);
    return problem(409, "busy");
  };
}

test("a wait keeps one place over its polls, and the last gives that up", async () => {
  const world = await World.connected();
  world.script = busy(world);
  const { granted } = world.acquire({ name: "a" }, 25_000);
  await assert.rejects(world.during(25_000, granted), { code: "busy" });
  const polls = world.received("acquire").map((it) => it.body);
  const times = polls.map((it) => `${it.wait_seconds}+${it.keep_place_seconds}`);
  assert.deepEqual(times, ["10+10", "10+10", "5+0"]);
  assert.equal(new Set(polls.map((it) => it.request_id)).size, 1);
  assert.deepEqual(world.received("cancel"), []);
});

test("a cancelled wait leaves the queue, also through an outage", async () => {
  const world = await World.connected();
  world.script = busy(world);
  const { hold, granted } = world.acquire(ONCE);
  await world.clock.advance(1_000);
  world.down.add("a").add("b").add("c");
  await world.service.cancel(hold);
  await assert.rejects(world.during(5_000, granted));
  world.down.clear();
  await world.clock.advance(10_000);
  const [poll, ...further] = world.received("acquire");
  const cancelled = world.received("cancel").map((it) => it.body.request_id);
  assert.deepEqual([cancelled, further], [[poll?.body.request_id], []]);
});

test("an outage is unavailable and not busy, and leaves no place", async () => {
  const world = await World.connected();
  world.script = ({ verb }) =>
    verb === "acquire" ? problem(503, "unavailable", "why") : undefined;
  const failure = { code: "unavailable", message: /why/ };
  await assert.rejects(world.during(20_000, world.acquire(ONCE, 0).granted), failure);
  assert.equal(world.received("cancel").length, 1);
});

test("only the first call waits for a silent member", async () => {
  const world = await World.connected();
  world.silent.add("a");
  await world.during(2_000, world.acquire({ name: "a" }, 0).granted);
  await world.hold({ name: "b" });
  const [first, ...later] = world.received("acquire");
  assert.deepEqual([first?.member, ...later.map((it) => it.member)], ["a", "b", "b"]);
  assert.equal(first?.body.request_id, later[0]?.body.request_id);
});

test("a slow cluster is given more time instead of more requests", async () => {
  const world = await World.connected({ timeoutMs: 60_000 });
  world.script = ({ at }) => pauseUntil(world.clock, at + 5_000).then(() => undefined);
  await world.during(11_000, world.service.get("k"));
  await world.during(5_000, world.service.get("k"));
  assert.equal(world.received("txn").length, 4);
});

test("a grant that arrives nearly expired is confirmed before the work", async () => {
  const world = await World.connected();
  world.script = () => {
    world.script = () => undefined;
    world.clock.time += 20_000;
    return undefined;
  };
  const { lease } = await world.hold();
  assert.equal(world.received("acquire").length, 2);
  assert.ok(lease.stopAt > world.clock.now() + TTL_MS / 2);
});

test("a release continues in the background, and a close reports one that is left", async () => {
  const world = await World.connected();
  const { hold } = await world.hold();
  world.down.add("a").add("b").add("c");
  await world.during(5_000, world.service.release(hold));
  await assert.rejects(world.during(5_000, world.service.drain(5_000)), { code: "unavailable" });
  world.down.clear();
  await world.service.beginClose(0);
  await world.during(0, world.service.drain(5_000));
  assert.equal(world.received("release").length, 1);
});

test("a result is offered through a full store while its lock is renewed", async () => {
  const world = await World.connected({ watchdogMs: 10_000 });
  const held = await world.hold(ONCE);
  world.script = ({ verb }) => (verb === "release" ? problem(503, "no_space") : undefined);
  const recorded = world.service.record(held.hold, { result: "succeeded" }, 4 * TTL_MS);
  await world.clock.advance(2 * TTL_MS);
  assert.ok(held.isValid());
  world.script = () => undefined;
  await world.during(10_000, recorded);
  await world.service.release(held.hold);
  assert.ok(world.received("release").every((it) => it.body.result === "succeeded"));
});

test("an offer ends when it is fenced, when its time is over, and after a close", async () => {
  for (const [answer, code, offerMs] of [
    [problem(410, "lost"), "lost", Infinity],
    [problem(503, "no_space"), "refused", 10_000],
    [problem(503, "unavailable"), "closed", Infinity],
  ] as const) {
    const world = await World.connected();
    const { hold } = await world.hold(ONCE);
    world.script = ({ verb }) => (verb === "release" ? answer : undefined);
    const recorded = world.service.record(hold, { result: "succeeded" }, offerMs);
    if (code === "closed") await world.service.beginClose(5_000);
    await assert.rejects(world.during(10_000, recorded), { code });
  }
});

test("a write is repeated only if it was certainly not processed", async () => {
  const noLeader = json(503, { code: 14, message: "etcdserver: no leader" });
  const timedOut = json(503, { code: 14, message: "etcdserver: request timed out" });
  const broken = () => Promise.reject(new Error("the connection has broken"));
  for (const fault of [() => timedOut, silence, broken]) {
    const world = await World.connected();
    const { hold } = await world.hold();
    world.script = ({ member }) => (member === "a" ? noLeader : fault());
    await assert.rejects(world.during(5_000, world.service.put("k", VALUE, hold)), {
      code: "unknown",
    });
    assert.equal(world.received("txn").length, 2);
  }
});

test("a stale fence ends the hold, and a dropped fence is an error", async () => {
  const world = await World.connected();
  const held = await world.hold();
  world.script = () => json(200, {});
  await assert.rejects(world.service.put("k", VALUE, held.hold), /without its fence/);
  world.script = () => json(400, { code: 9, message: "holdfast: stale fencing token" });
  await assert.rejects(world.service.put("k", VALUE, held.hold), { code: "stale" });
  assert.equal(held.isValid(), false);
});

test("a try and a release do not wait for the end of a backoff that a waiter has caused", async () => {
  const world = await World.connected();
  const { hold } = await world.hold();
  world.script = ({ body }) => (body.name === "refused" ? problem(429, "overloaded") : undefined);
  world.acquire({ name: "refused" });
  const rounds = () => Math.floor(world.received("acquire").length / 3);
  const awaitLongBackoff = async () => {
    await world.clock.advance(2 * TTL_MS);
    for (const before = rounds(); rounds() === before; ) await world.clock.advance(100);
  };
  await awaitLongBackoff();
  await world.during(2_500, world.service.release(hold));
  await awaitLongBackoff();
  await world.during(2_500, world.acquire({ name: "b" }, 0).granted);
});

test("a refused call backs off while other calls are served", async () => {
  const world = await World.connected();
  world.script = ({ verb, at }) => {
    if (verb !== "acquire") return undefined;
    return pauseUntil(world.clock, at + 20).then(() => problem(429, "overloaded"));
  };
  world.acquire();
  const endAt = world.clock.now() + 5_000;
  const reading = (async () => {
    while (world.clock.now() < endAt) {
      await world.service.get("k");
      await pauseUntil(world.clock, world.clock.now() + 10);
    }
  })();
  await world.during(5_100, reading);
  assert.ok(world.received("acquire").length <= 12);
});

test("a request that is too large is the caller's error", async () => {
  const world = await World.connected();
  const text = "the body is incomplete, or has more than 16384 bytes";
  world.script = () => problem(400, "bad_request", text);
  await assert.rejects(world.during(0, world.acquire().granted), { code: "invalid" });
});

test("a cancelled wait ends when it has left the queue, and takes back only a start of once", async () => {
  for (const terms of [ONCE, { name: "plain" }]) {
    const world = await World.connected();
    world.script = busy(world);
    world.delaysMs.set("a", 1_000);
    const { hold, granted } = world.acquire(terms);
    await world.clock.advance(0);
    await world.service.cancel(hold);
    await assert.rejects(world.during(999, granted), /has not ended/);
    await assert.rejects(world.during(1, granted), /cancelled/);
    assert.equal(world.received("cancel")[0]?.body.unused, terms === ONCE || undefined);
  }
});

test("a close ends all waits, and an outage delays that only briefly", async () => {
  const world = await World.connected({ timeoutMs: 60_000 });
  world.script = silence;
  const { granted } = world.acquire(ONCE);
  await world.clock.advance(0);
  await world.service.beginClose(0);
  await assert.rejects(world.during(5_000, granted), /cancelled/);
});

test("a release names the cause of a loss", async () => {
  const world = await World.connected();
  const { hold } = await world.hold();
  await world.during(0, world.service.release(hold, { lost: "watchdog" }));
  const sent = world.received("release").map((it) => it.body.lost);
  assert.deepEqual(sent, ["watchdog"]);
});

test("a full store ends a wait at the first of its limits, after few requests", async () => {
  for (const [waitMs, fullStoreMs] of [
    [0, Infinity],
    [Infinity, 0],
    [Infinity, 60_000],
    [200_000, Infinity],
  ] as const) {
    const world = await World.connected();
    world.script = ({ verb }) => (verb === "acquire" ? problem(503, "no_space") : undefined);
    const { granted } = world.acquire(ONCE, waitMs, fullStoreMs);
    const limitMs = Math.min(waitMs, fullStoreMs);
    await assert.rejects(world.during(limitMs, granted), { code: "refused", message: "no_space" });
    const polls = world.received("acquire");
    assert.equal(polls.at(-1)?.at, world.clock.now());
    assert.ok(polls.length <= 12 + limitMs / 7_500);
    assert.deepEqual(world.events(), limitMs > 0 ? ["refused"] : []);
    assert.equal(world.received("cancel").length, 1);
  }
});

for (const fault of ["down", "silent"] as const) {
  test(`a standby reports once that all members are ${fault}, but not that one is`, async () => {
    const world = await World.connected();
    world.script = busy(world);
    world.acquire();
    world[fault].add("a");
    await world.clock.advance(TTL_MS);
    assert.deepEqual(world.events(), []);
    world[fault].add("b").add("c");
    await world.clock.advance(TTL_MS);
    assert.deepEqual(world.events(), ["disconnected"]);
    await world.clock.advance(10 * TTL_MS);
    world[fault].clear();
    await world.clock.advance(3 * TTL_MS);
    assert.deepEqual(world.events(), ["disconnected", "connected"]);
  });
}
