import assert from "node:assert/strict";
import { test } from "node:test";
import { pauseUntil } from "../src/clock.js";
import {
  json,
  NO_LEADER,
  NO_SPACE,
  onceOf,
  problem,
  RIVAL,
  silence,
  TTL_MS,
  World,
} from "./world.js";

const OVERLOADED = problem(8, "TOO_MANY_REQUESTS");

test("a wait of any length names the holder with one question, and leaves the queue", async () => {
  for (const [waitMs, isInEnter] of [
    [1, true],
    [999, true],
    [1_000, false],
    [25_000, false],
  ] as const) {
    const world = await World.connected();
    world.busy.add("a");
    const failure = { code: "busy", holder: RIVAL, message: /rival \(label "order 7"\) holds it/ };
    await assert.rejects(world.during(waitMs, world.acquire("a", waitMs).granted), failure);
    const commands = world.received("enter", "explain", "leave");
    assert.deepEqual(
      commands.map((it) => it.verb),
      isInEnter ? ["enter", "leave"] : ["enter", "explain", "leave"],
    );
    assert.equal(commands[0]?.body.explain ?? false, isInEnter);
  }
});

test("a wait that is queued only after its end still names the holder", async () => {
  const world = await World.connected();
  world.busy.add("a");
  world.script = ({ verb, at }) =>
    verb === "enter" ? pauseUntil(world.clock, at + 1_200).then(() => undefined) : undefined;
  await assert.rejects(world.during(1_200, world.acquire("a", 1_000).granted), { holder: RIVAL });
});

test("a question that has ended with its stream is repeated on the next", async () => {
  const world = await World.connected();
  world.busy.add("a");
  world.script = ({ verb }) =>
    verb === "explain" && world.received(verb).length === 1 ? NO_LEADER : undefined;
  await assert.rejects(world.during(25_000, world.acquire("a", 25_000).granted), { holder: RIVAL });
});

test("only the first report that a hold blocks others is passed on", async () => {
  const world = await World.connected();
  const { hold } = await world.hold();
  await world.clock.advance(12_000);
  const waiter = { ...RIVAL, token: "1" };
  const report = {
    blocking: { id: "1", name: btoa("a"), waited_ms: "11000", gave_up: "2", waiter },
  };
  world.stream.respond(report, report, { blocking: { id: "2" } });
  await world.clock.advance(0);
  const blocking = {
    name: "a",
    heldMs: 12_000,
    waitedMs: 11_000,
    waiting: 0,
    gaveUp: 2,
    waiter: RIVAL,
  };
  assert.deepEqual(
    world.notices.filter((it) => it.kind === "blocking"),
    [{ kind: "blocking", hold, blocking }],
  );
});

test("a cancelled wait leaves the queue, also through an outage, which delays it only briefly", async () => {
  const world = await World.connected({ timeoutMs: 60_000 });
  world.busy.add("job");
  const { hold, granted } = world.acquire(onceOf());
  await world.clock.advance(1_000);
  world.down.add("a").add("b").add("c");
  await world.service.cancel(hold);
  await assert.rejects(world.during(3_000, granted), /cancelled/);
  world.down.clear();
  await world.clock.advance(10_000);
  assert.deepEqual(
    world.received("enter", "leave").map((it) => it.body.id),
    [1, 1],
  );
});

test("an outage is unavailable and not busy", async () => {
  const world = await World.connected();
  world.script = () => problem(14, "NO_LEADER", "why");
  const failure = { code: "unavailable", message: /why/ };
  await assert.rejects(world.during(5_000, world.acquire("a", 0).granted), failure);
});

test("no call waits 3 s for a member that is silent, and only the first waits at all", async () => {
  const calls: ((world: World) => Promise<unknown>)[] = [
    (world) => world.acquire("a", 0).granted,
    (world) => world.acquire(onceOf()).granted,
    (world) => world.service.get("k"),
    (world) => world.service.put("k", ""),
  ];
  for (const first of calls) {
    const world = await World.connected();
    await world.during(0, world.service.get("k"));
    world.silent.add("a");
    await world.during(1_200, first(world));
    for (const later of calls) await world.during(0, later(world));
  }
});

test("a member that is cut off is not tried again before those that have once stalled", async () => {
  // It ends the session's stream when it notices, and answers nothing else that needs a quorum.
  for (let noticedMs = 0; noticedMs <= 2_000; noticedMs += 100) {
    const world = await World.connected();
    const { clock, service } = world;
    while (world.stream.member !== "c") {
      world.silent.add(world.stream.member);
      await world.during(2_000, service.get("k"));
      world.silent.clear();
    }
    const { hold } = await world.hold();
    world.script = ({ member, verb }) =>
      member === "c" && verb !== "question" ? silence() : undefined;
    const { stream } = world;
    clock.at(clock.now() + noticedMs, () => stream.write({ error: NO_LEADER.body }));
    const work = service.put("k", "").then(() => service.release(hold));
    assert.ok(await world.during(2_000, work));
  }
});

test("behind a proxy, a call that has met a silent member gets a copy", async () => {
  const world = await World.connected({ endpoints: "proxy" });
  world.script = ({ verb }) =>
    verb === "put" && world.received("put").length < 2 ? silence() : undefined;
  await world.during(500, world.service.put("k", ""));
  const marks = world.received("put").map((it) => it.headers["holdfast-write"]);
  assert.deepEqual(marks, ["9.1.0.0", "9.1.0.0"]);
});

test("a slow cluster is given more time instead of more requests", async () => {
  const world = await World.connected({ timeoutMs: 60_000 });
  world.script = ({ at }) => pauseUntil(world.clock, at + 5_000).then(() => undefined);
  for (const _ of [1, 2]) await world.during(5_000, world.service.get("k"));
  assert.equal(world.received("txn").length, 2);
});

test("a release continues in the background, and a close reports one that is left", async () => {
  for (const recovers of [true, false]) {
    const world = await World.connected();
    const { hold } = await world.hold();
    world.down.add("a").add("b").add("c");
    assert.equal(await world.during(3_000, world.service.release(hold)), false);
    await assert.rejects(world.during(5_000, world.service.released(hold)), {
      code: "unavailable",
    });
    if (recovers) world.down.clear();
    await world.service.beginClose(0);
    const closing = world.during(5_000, world.service.close(5_000));
    await (recovers ? closing : assert.rejects(closing, { code: "unavailable" }));
  }
});

test("an outage does not fail the close of a client that has nothing in the cluster", async () => {
  const world = await World.connected();
  world.down.add("a").add("b").add("c");
  await world.during(1_000, world.service.close(5_000));
});

test("a result is offered through a full store while its lock is renewed", async () => {
  const world = await World.connected({ watchdogMs: 10_000 });
  const held = await world.hold(onceOf());
  world.script = ({ verb }) => (verb === "Finish" ? NO_SPACE : undefined);
  const recorded = world.service.record(held.hold, { result: "succeeded" }, 4 * TTL_MS);
  await world.clock.advance(2 * TTL_MS);
  assert.ok(held.isValid());
  world.script = () => undefined;
  await world.during(1_000, recorded);
});

test("an offer ends when it is fenced, when its time is over, and after a close", async () => {
  for (const [answer, code, offerMs] of [
    [problem(9, "STALE_TOKEN"), "stale", Infinity],
    [NO_SPACE, "refused", 10_000],
    [NO_LEADER, "closed", Infinity],
  ] as const) {
    const world = await World.connected();
    const { hold } = await world.hold(onceOf());
    world.script = ({ verb }) => (verb === "Finish" ? answer : undefined);
    const recorded = world.service.record(hold, { result: "succeeded" }, offerMs);
    if (code === "closed") await world.service.beginClose(5_000);
    await assert.rejects(world.during(10_000, recorded), { code });
  }
});

test("a start in doubt is taken over after a loss, and taken back at a cancellation", async () => {
  const world = await World.connected();
  const starts = () => world.received("Begin").filter((it) => it.body.token);
  world.script = ({ verb, body }) => {
    if (verb !== "Begin" || !body.token) return undefined;
    return starts().length === 1 ? problem(9, "STALE_TOKEN") : silence();
  };
  const { hold, granted } = world.acquire(onceOf());
  await world.clock.advance(1_000);
  assert.deepEqual(starts().at(-1)?.body.unused, [5]);
  await world.service.cancel(hold);
  await assert.rejects(world.during(0, granted), /cancelled/);
  const [finish, leave] = world.received("Finish", "leave").slice(-2);
  assert.deepEqual([finish?.body.outcome, finish?.body.token, leave?.verb], ["UNUSED", 6, "leave"]);
});

test("a write that runs out of time is unknown only if an attempt may have been applied", async () => {
  for (const [fault, code] of [
    [() => NO_LEADER, "unavailable"],
    [silence, "unknown"],
  ] as const) {
    const world = await World.connected();
    world.script = ({ verb }) => (verb === "put" ? fault() : undefined);
    await assert.rejects(world.during(5_000, world.service.put("k", "")), { code });
  }
});

test("after a forgotten write, the client asks for the same lease again", async () => {
  const world = await World.connected();
  const isFirst = (verb: string) => verb === "put" && world.received("put").length === 1;
  world.script = ({ verb }) => (isFirst(verb) ? problem(9, "WRITE_FORGOTTEN") : undefined);
  await world.during(0, world.service.put("k", ""));
  assert.deepEqual(
    world.received("OpenWriter").map((it) => it.body.lease),
    [0, "9"],
  );
});

test("writes beyond the slots wait for one, within their own time", async () => {
  const world = await World.connected();
  world.delaysMs.set("a", 10);
  const writes = Array.from({ length: 2_000 }, (_, index) => world.service.put(`${index}`, ""));
  await world.during(100, Promise.all(writes));
  const slots = world
    .received("put")
    .map((it) => String(it.headers["holdfast-write"]).split(".")[2]);
  assert.deepEqual([slots.length, new Set(slots).size], [2_000, 512]);
});

test("a stale fence ends the hold, and a dropped fence is an error", async () => {
  const world = await World.connected();
  const held = await world.hold();
  world.script = ({ verb }) => (verb === "put" ? json(200, {}) : undefined);
  await assert.rejects(world.service.put("k", "", held.hold), /without its fence/);
  world.script = () => problem(9, undefined, "holdfast: stale fencing token");
  await assert.rejects(world.service.put("k", "", held.hold), { code: "stale" });
  assert.equal(held.isValid(), false);
});

test("a try does not wait for the end of a backoff that a waiter has caused", async () => {
  const world = await World.connected();
  world.script = () => OVERLOADED;
  world.acquire("refused");
  const rounds = () => Math.floor(world.received("attach").length / 3);
  await world.clock.advance(2 * TTL_MS);
  for (const before = rounds(); rounds() === before; ) await world.clock.advance(100);
  await world.clock.advance(100);
  world.script = () => undefined;
  await world.during(2_500, world.acquire("b", 0).granted);
});

test("a refused call backs off while other calls are served", async () => {
  const world = await World.connected();
  world.script = ({ verb, at }) =>
    verb === "put" ? pauseUntil(world.clock, at + 20).then(() => OVERLOADED) : undefined;
  const refused = assert.rejects(world.service.put("k", ""), { code: "unavailable" });
  const endAt = world.clock.now() + 5_000;
  const reading = (async () => {
    while (world.clock.now() < endAt) {
      await world.service.get("k");
      await pauseUntil(world.clock, world.clock.now() + 10);
    }
  })();
  await world.during(5_100, Promise.all([reading, refused]));
  assert.ok(world.received("put").length <= 12);
});

test("a full store ends a wait at the first of its limits, after few requests", async () => {
  for (const [waitMs, fullStoreMs] of [
    [0, Infinity],
    [Infinity, 0],
    [Infinity, 60_000],
    [200_000, Infinity],
  ] as const) {
    const world = await World.connected();
    world.script = ({ verb }) => (verb === "enter" ? NO_SPACE : undefined);
    const { granted } = world.acquire(onceOf(), waitMs, fullStoreMs);
    const limitMs = Math.min(waitMs, fullStoreMs);
    await assert.rejects(world.during(limitMs, granted), { code: "refused", message: "NO_SPACE" });
    const enters = world.received("enter");
    assert.equal(enters.at(-1)?.at, world.clock.now());
    assert.ok(enters.length <= 12 + limitMs / 7_500);
    assert.deepEqual(world.events(), limitMs > 0 ? ["refused"] : []);
  }
});

for (const fault of ["down", "silent"] as const) {
  test(`a standby reports once that all members are ${fault}, but not that one is`, async () => {
    const world = await World.connected();
    world.busy.add("a");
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

test("a follower drops an unfinished update, and continues elsewhere from its cursor", async () => {
  const world = await World.connected();
  const next = () => world.service.next({ id: 1, subject: {} });
  const first = next();
  await world.clock.advance(0);
  world.follows[0]?.write({ result: { reset: true, cursor: "one" } });
  await first;
  const second = next();
  world.follows[0]?.write({ result: { more: true, revision: "unfinished" } });
  await world.clock.advance(6_000);
  world.follows[1]?.write({ result: { cursor: "two" } });
  assert.deepEqual((await second).messages, [{ cursor: "two" }]);
  const calls = world.received("Follow").map((it) => `${it.member}:${it.body.cursor}`);
  assert.deepEqual(calls, ["a:", "b:one"]);
  await world.service.cancel(1);
  assert.ok(world.follows.every((it) => it.isClosed));
});
