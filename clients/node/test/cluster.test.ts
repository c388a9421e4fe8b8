import assert from "node:assert/strict";
import { test } from "node:test";
import { Home } from "../src/worker/home.js";
import { json, NO_LEADER, onceOf, problem, TTL_MS, World, WRONG_PASSWORD } from "./world.js";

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
  world.script = ({ member }) => (member === "b" ? NO_LEADER : undefined);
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
  assert.ok(world.received("authenticate").every((it) => it.member !== "c"));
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
  const home = new Home({ endpoints: ["a"] }, () => {});
  home.name = "home";
  for (const ms of [0, 500, 1_000, 1_500, 9_000, 12_000, 15_000]) home.noteAnswer("a", "other", ms);
  assert.equal(home.name, "home");
  home.noteAnswer("a", "other", 17_000);
  assert.equal(home.name, "other");
});

test("a replaced cluster ends all holds, is followed, and gets nothing of them", async () => {
  const world = await World.connected();
  const held = await world.hold(onceOf());
  await world.clock.advance(1);
  for (const member of "abc") world.clusters.set(member, "restored");
  const recorded = world.service.record(held.hold, { result: "succeeded" }, Infinity);
  await assert.rejects(world.during(20_000, recorded), { code: "lost" });
  assert.equal(held.lease.cause, "the cluster has been replaced");
  assert.ok(world.events().includes("cluster_changed"));
  const before = world.received("Finish", "leave").length;
  await world.service.release(held.hold);
  assert.equal(world.received("Finish", "leave").length, before);
  await world.hold();
});

test("an old member without a leader keeps no holder working, but prevents following", async () => {
  const world = await World.connected(LONG);
  const held = await world.hold();
  world.clusters.set("b", "restored").set("c", "restored");
  // It first waits for an election.
  world.delaysMs.set("a", 4_100);
  world.script = () => NO_LEADER;
  await world.clock.advance(3 * TTL_MS);
  assert.equal(held.lease.cause, "the cluster has been replaced");
  assert.ok(!world.events().includes("cluster_changed"));
});

function accepting(world: World, accepted: string): void {
  world.script = ({ verb, password }) => {
    if (verb === "authenticate") return password === accepted ? undefined : WRONG_PASSWORD;
    return password && password !== accepted ? problem(16, "UNAUTHENTICATED") : undefined;
  };
}

test("a password file may change before the cluster, and its tries slow down", async () => {
  const world = await World.connected();
  const held = await world.hold();
  accepting(world, "old");
  world.passwords.update("new");
  await world.clock.advance(2 * TTL_MS);
  assert.ok(world.received("authenticate").filter((it) => it.password === "new").length <= 7);
  assert.deepEqual(world.received("attach"), []);
  world.script = () => undefined;
  await world.clock.advance(2 * TTL_MS);
  assert.ok(held.isValid());
  assert.deepEqual(world.events(), ["password_file"]);
  assert.deepEqual(
    world.received("attach").map((it) => it.password),
    ["new"],
  );
});

test("a password file may lag behind the cluster for a TTL", async () => {
  const world = await World.connected({ timeoutMs: 10 * TTL_MS });
  accepting(world, "new");
  const early = world.service.get("k");
  await world.clock.advance(TTL_MS / 2);
  world.passwords.update("new");
  await world.during(TTL_MS / 2, early);
  accepting(world, "newer");
  await assert.rejects(world.during(2 * TTL_MS, world.service.get("k")), {
    code: "unauthenticated",
  });
});

test("a session keeps its locks with its old token while the login is refused", async () => {
  const world = await World.connected();
  const held = await world.hold();
  world.script = ({ verb }) => (verb === "authenticate" ? WRONG_PASSWORD : undefined);
  world.stream.write({ error: problem(16, "UNAUTHENTICATED").body });
  await world.clock.advance(2 * TTL_MS);
  assert.ok(held.isValid());
  assert.deepEqual(
    world.received("attach").map((it) => it.password),
    ["old"],
  );
});

test("a password that has never worked fails at once, and names its file but not the user", async () => {
  const refusal = "the cluster refuses the user or its password";
  for (const [login, message] of [
    [{ password: "old" }, refusal],
    [
      { passwordFile: "/password" },
      `${refusal} in /password (passwordFile or HOLDFAST_PASSWORD_FILE)`,
    ],
  ] as const) {
    const world = new World({ user: "app", ...login });
    accepting(world, "new");
    const failure = { code: "unauthenticated", message };
    await assert.rejects(world.during(0, world.service.connect()), failure);
  }
});

test("members without the routes are named as too old, unless one has them", async () => {
  const missing = json(404, { code: 5, message: "Not Found" });
  const [old, mixed] = [new World(), new World()];
  old.script = ({ verb }) => (verb === "open" ? missing : undefined);
  const failure = { code: "unsupported", message: /0\.10\.0 or later/ };
  await assert.rejects(old.during(1_000, old.service.connect()), failure);
  mixed.script = ({ verb, member }) => (verb === "open" && member !== "c" ? missing : undefined);
  await mixed.during(0, mixed.service.connect());
});

test("a client that starts during an outage serves its waiters afterwards", async () => {
  const world = new World();
  world.down.add("a").add("b").add("c");
  const { granted } = world.acquire();
  const failure = { code: "unavailable", message: /refused; check/ };
  await assert.rejects(world.during(5_000, world.service.get("k")), failure);
  await world.clock.advance(10 * TTL_MS);
  world.down.clear();
  await world.during(2_500, granted);
  assert.deepEqual(world.events(), ["disconnected", "connected"]);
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
