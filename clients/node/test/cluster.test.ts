import assert from "node:assert/strict";
import { test } from "node:test";
import { Home } from "../src/worker/home.js";
import { problem, TTL_MS, World } from "./world.js";

const LONG = { ttlMs: 600_000 };

test("no password is sent to endpoints of two clusters", async () => {
  const world = new World({ endpoints: "a,b" });
  world.clusters.set("b", "other");
  await assert.rejects(world.service.connect(), { code: "invalid", message: /b:2379 is in other/ });
  assert.ok(world.received("question").every((it) => it.password === undefined));
});

test("a foreign member that answers just after the others is noticed", async () => {
  const world = new World();
  world.clusters.set("c", "other");
  world.delaysMs.set("c", 10);
  const failure = { code: "invalid", message: /c:2379 is in other/ };
  await assert.rejects(world.during(10, world.service.connect()), failure);
});

test("a silent member or one without a leader does not prevent the start", async () => {
  const world = new World();
  world.silent.add("a");
  world.script = ({ member }) => (member === "b" ? problem(503, "unavailable") : undefined);
  await world.during(2_500, world.service.connect());
});

test("one foreign member costs no lock and gets no password, while the others are away", async () => {
  const world = await World.connected(LONG);
  const held = await world.hold();
  world.clusters.set("c", "other");
  world.down.add("a").add("b");
  await assert.rejects(world.during(5_000, world.service.get("k")), { code: "unavailable" });
  await world.clock.advance(16_000);
  assert.ok(held.isValid());
  assert.deepEqual(world.events(), ["stray_endpoint", "disconnected"]);
  assert.ok(world.received("renew").every((it) => it.member !== "c"));
});

test("a foreign cluster is followed only after many questions", async () => {
  const world = await World.connected({ endpoints: "a", ...LONG });
  world.clusters.set("a", "other");
  const before = world.received("question").length;
  const call = world.acquire();
  await world.clock.advance(7_900);
  assert.ok(world.received("question").length - before >= 15);
  assert.ok(!world.events().includes("cluster_changed"));
  await world.during(1_000, call.granted);
});

test("a gap in the answers of a foreign cluster starts the evidence anew", () => {
  const home = new Home(1, () => {});
  home.name = "home";
  for (const ms of [0, 500, 1_000, 1_500, 9_000, 12_000, 15_000]) home.noteAnswer("a", "other", ms);
  assert.equal(home.name, "home");
  home.noteAnswer("a", "other", 17_000);
  assert.equal(home.name, "other");
});

test("a replaced cluster ends all holds, is followed, and gets nothing of them", async () => {
  const world = await World.connected();
  const held = await world.hold({ name: "job", once: "today" });
  await world.clock.advance(1);
  for (const member of "abc") world.clusters.set(member, "restored");
  const recorded = world.service.record(held.hold, { result: "succeeded" }, Infinity);
  await assert.rejects(world.during(20_000, recorded), { code: "lost" });
  assert.equal(held.lease.cause, "the cluster has been replaced");
  assert.ok(world.events().includes("cluster_changed"));
  const before = world.received("release").length;
  await world.service.release(held.hold);
  assert.equal(world.received("release").length, before);
  await world.hold();
});

test("an old member without a leader keeps no holder working, but prevents following", async () => {
  const world = await World.connected();
  const held = await world.hold();
  world.clusters.set("b", "restored").set("c", "restored");
  world.script = () => problem(503, "unavailable");
  await world.clock.advance(3 * TTL_MS);
  assert.equal(held.lease.cause, "the cluster has been replaced");
  assert.ok(!world.events().includes("cluster_changed"));
});

function accepting(world: World, accepted: string): void {
  world.script = ({ password }) =>
    password === accepted ? undefined : problem(401, "unauthenticated");
}

test("a password file may change before the cluster, and its tries slow down", async () => {
  const world = await World.connected();
  const held = await world.hold({ name: "a", value: "leader" });
  accepting(world, "old");
  world.passwords.update("new");
  await world.clock.advance(2 * TTL_MS);
  assert.ok(world.received("renew").filter((it) => it.password === "new").length <= 7);
  accepting(world, "new");
  await world.clock.advance(2 * TTL_MS);
  assert.ok(held.isValid());
  assert.deepEqual(world.events(), ["password_file"]);
  assert.ok(
    world
      .received("renew")
      .slice(-10)
      .every((it) => it.password === "new"),
  );
});

test("a password file may lag behind the cluster for a TTL", async () => {
  const world = await World.connected();
  accepting(world, "new");
  const early = world.acquire();
  await world.clock.advance(TTL_MS / 2);
  world.passwords.update("new");
  await world.during(TTL_MS / 3, early.granted);
  accepting(world, "newer");
  await assert.rejects(world.during(2 * TTL_MS, world.acquire().granted), {
    code: "unauthenticated",
  });
});

test("a password that has never worked fails at once", async () => {
  const world = new World();
  accepting(world, "new");
  await assert.rejects(world.during(0, world.service.connect()), { code: "unauthenticated" });
});

test("a refused password names its file, but not the user", async () => {
  const text = "the user or the password is wrong: send a user and its password, or a bearer token";
  const refusal = "the cluster refuses the user or its password";
  for (const [login, message] of [
    [{ password: "old" }, refusal],
    [
      { passwordFile: "/password" },
      `${refusal} in /password (passwordFile or HOLDFAST_PASSWORD_FILE)`,
    ],
  ] as const) {
    const world = new World({ user: "app", ...login });
    world.script = () => problem(401, "unauthenticated", text);
    const failure = { code: "unauthenticated", message };
    await assert.rejects(world.during(0, world.service.connect()), failure);
  }
});

test("without any answer, the error names the variable of the endpoints", async () => {
  const world = new World({ endpoints: "a" });
  world.down.add("a");
  const failure = { code: "unavailable", message: /refused; check .* ETCDCTL_ENDPOINTS$/ };
  await assert.rejects(world.during(5_000, world.service.connect()), failure);
});

test("a broken connection suggests TLS only if it is plain", async () => {
  for (const [endpoints, message] of [
    ["http://a", /ECONNRESET; the member may need https/],
    ["https://a", /ECONNRESET; check/],
  ] as const) {
    const world = new World({ endpoints });
    world.resetting.add("a");
    await assert.rejects(world.during(5_000, world.service.connect()), { message });
  }
});

test("a write is repeated if its password has changed while the member had it", async () => {
  const world = await World.connected();
  const { hold } = await world.hold();
  const refusal = problem(401, "unauthenticated", "etcdserver: invalid auth token");
  world.script = ({ member }) => (member === "a" ? refusal : undefined);
  await world.during(0, world.service.put("k", new Uint8Array(), hold));
  const members = world.received("txn").map((it) => it.member);
  assert.deepEqual([members, world.events()], [["a", "b"], []]);
});
