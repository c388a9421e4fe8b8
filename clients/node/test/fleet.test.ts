// How clients spread over members and over time.

import assert from "node:assert/strict";
import { beforeEach, test } from "node:test";
import { NO_LEADER, TTL_MS, World } from "./world.js";

const MEMBERS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
const MINUTE_MS = 60_000;
const FLEET = 30;

beforeEach(() => {
  let state = 12_345;
  Math.random = () => {
    state = (state * 48_271) % 2_147_483_647;
    return state / 2_147_483_647;
  };
});

const memberOf = (world: World) => world.received("ping").at(-1)?.member as string;

async function settled(endpoints = MEMBERS.join(), listedOrder = false) {
  const world = new World({ endpoints, listedOrder });
  world.names.set("all", MEMBERS).set("proxies", MEMBERS.slice(1));
  await world.service.connect();
  const held = await world.hold();
  await world.clock.advance(MINUTE_MS);
  return { world, held, first: memberOf(world) };
}

async function restart(world: World, member: string): Promise<void> {
  world.down.add(member);
  await world.clock.advance(10_000);
  world.down.clear();
}

for (const endpoints of [MEMBERS.join(), "all"]) {
  test(`a minute after a rolling restart, each client of ${endpoints} is where it was`, async () => {
    const used = new Set<string>();
    for (let count = 0; count < FLEET / 3; count++) {
      const { world, held, first } = await settled(endpoints);
      await world.clock.advance(2 * MINUTE_MS);
      for (const member of MEMBERS) await restart(world, member);
      await world.clock.advance(MINUTE_MS);
      assert.deepEqual([memberOf(world), held.isValid(), world.events()], [first, true, []]);
      const connections = world.dialed.length;
      await world.clock.advance(MINUTE_MS);
      assert.equal(world.dialed.length, connections);
      used.add(first);
    }
    assert.equal(used.size, MEMBERS.length);
  });
}

test("a client with the listed order, or behind proxies, stays where it is", async () => {
  for (const { world, first } of [await settled(undefined, true), await settled("proxies")]) {
    await restart(world, first);
    await world.clock.advance(5 * MINUTE_MS);
    assert.notEqual(memberOf(world), first);
  }
});

test("writes stay with the member that serves them, while the session returns", async () => {
  const { world, held, first } = await settled();
  const write = async () => {
    await world.during(1_000, world.service.put("k", "", held.hold));
    return world.received("put").at(-1)?.member;
  };
  assert.equal(await write(), first);
  world.down.add(first);
  const refuge = await write();
  await restart(world, first);
  for (let count = 0; count < 2 * 60; count++) assert.equal(await write(), refuge);
  assert.equal(memberOf(world), first);
});

test("a name that has had only one address is not looked up", async () => {
  const { world } = await settled("one");
  await world.clock.advance(20 * MINUTE_MS);
  assert.deepEqual(world.lookedUpAt, []);
});

test("look-ups become rare while the answer stays, and frequent when it changes", async () => {
  const { world } = await settled("all");
  /** A look-up waits for the next attempt to return, which is up to a minute later. */
  async function expectIntervals(seconds: number[]): Promise<void> {
    await world.clock.advance(30 * MINUTE_MS);
    const times = world.lookedUpAt.splice(0);
    for (const [index, least] of seconds.entries()) {
      const lateMs = Number(times[index + 1]) - Number(times[index]) - least * 1_000;
      assert.ok(lateMs >= 0 && lateMs < MINUTE_MS, `interval ${index} is ${lateMs} ms late`);
    }
  }
  await expectIntervals([30, 60, 120, 240, 300, 300]);
  world.names.set("all", MEMBERS.toReversed());
  await expectIntervals([300, 300]);
  world.names.set("all", [...MEMBERS, "::1"]);
  await expectIntervals([15, 30, 60, 120, 240, 300]);
});

const FAULTS: Record<string, [mostAttempts: number, (world: World, member: string) => void]> = {
  silent: [9, (world, member) => world.silent.add(member)],
  slow: [9, (world, member) => world.delaysMs.set(member, 2_000)],
  foreign: [60, (world, member) => world.clusters.set(member, "other")],
  leaderless: [
    60,
    (world, member) => {
      world.script = (it) => (it.member === member ? NO_LEADER : undefined);
    },
  ],
  flapping: [
    9,
    (world, member) => {
      world.script = (it) => (it.member === member && it.verb === "attach" ? NO_LEADER : undefined);
    },
  ],
};
for (const [fault, [mostAttempts, strike]] of Object.entries(FAULTS)) {
  test(`a preferred member that is ${fault} costs no lock, and few connections`, async () => {
    const { world, held, first } = await settled();
    world.down.add(first);
    await world.clock.advance(10_000);
    world.down.clear();
    strike(world, first);
    world.dialed.length = 0;
    await world.clock.advance(20 * MINUTE_MS);
    const attempts = world.dialed.filter((it) => it === first).length;
    assert.ok(attempts > 1 && attempts <= mostAttempts, `${attempts} attempts`);
    assert.ok(held.isValid());
    assert.notEqual(memberOf(world), first);
  });
}

test("silent attempts at all addresses do not end a holder's search", async () => {
  const world = await World.connected();
  const held = await world.hold();
  await world.clock.advance(TTL_MS / 4);
  world.dialed.length = 0;
  world.silent.add("a").add("b").add("c");
  await world.clock.advance(20_000);
  world.silent.clear();
  await world.clock.advance(TTL_MS);
  assert.ok(held.isValid());
  assert.equal(world.dialed.length, 5);
});

test("clients that find a member at the same moment do not renew in step", async () => {
  const seconds = new Set<number>();
  for (let count = 0; count < FLEET; count++) {
    const { world, first } = await settled(undefined, true);
    await restart(world, first);
    await world.clock.advance(TTL_MS);
    seconds.add(Math.floor((world.received("ping").at(-1)?.at ?? 0) / 1_000));
  }
  assert.ok(seconds.size >= 7, `${seconds.size} different seconds`);
});
