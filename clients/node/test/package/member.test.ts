// The test member, and what only Node's side of the API shows.

import assert from "node:assert/strict";
import { test } from "node:test";
import { connect, createClient, startTestMember } from "../../src/index.js";
import { NODES, run, write } from "./project.js";

const PATIENT = { timeoutMs: 60_000, onEvent() {} };

test("an isolating member gets every new client, and refuses to start beside another", async () => {
  const before = process.env.ETCDCTL_ENDPOINTS;
  await using other = await startTestMember();
  const stranger = createClient({ endpoints: other.endpoint.replace("127.0.0.1", "localhost") });
  await assert.rejects(startTestMember({ isolate: true }), { code: "invalid" });
  await stranger.close();
  {
    await using member = await startTestMember({ isolate: true });
    await using hf = await connect({ endpoints: "127.0.0.1:1", ...PATIENT });
    assert.deepEqual(
      [hf.status().endpoint, process.env.ETCDCTL_ENDPOINTS],
      [member.endpoint, member.endpoint],
    );
    assert.equal((await other.connect(PATIENT)).status().endpoint, other.endpoint);
    await assert.rejects(member.takeAway("free"), { code: "refused" });
  }
  assert.equal(process.env.ETCDCTL_ENDPOINTS, before);
});

test("a missing program is named with its cure", async (context) => {
  const { HOLDFAST_BIN } = process.env;
  context.after(() => Object.assign(process.env, { HOLDFAST_BIN }));
  process.env.HOLDFAST_BIN = "/nonexistent/holdfast";
  await assert.rejects(startTestMember(), { code: "unavailable", message: /ENOENT.*HOLDFAST_BIN/ });
});

test("a client starts during an outage, and is ready after it", async () => {
  await using member = await startTestMember();
  await member.interrupt();
  await using hf = createClient({ endpoints: member.endpoint, ...PATIENT });
  const locked = hf.lock("a", () => hf.status().connected);
  assert.equal(hf.status().connected, false);
  await member.resume();
  assert.equal(await locked, true);
});

test("loops end quietly at their own end, and with the reason of a signal", async () => {
  await using member = await startTestMember();
  const hf = await member.connect(PATIENT);
  const [view, group] = [await hf.view("k"), await hf.group("g", { member: "m" })];
  for await (const _ of view) view.close();
  for await (const members of group) if (members.includes("m")) await group.leave();
  assert.deepEqual([view.snapshot().stale, await hf.members("g")], [true, []]);
  for (const open of [
    (signal: AbortSignal) => hf.watch("k", { signal }),
    (signal: AbortSignal) => hf.observe("e", { signal }),
    (signal: AbortSignal) => hf.view("k", { signal }),
    (signal: AbortSignal) => hf.group("g", { signal }),
  ]) {
    const [cancellation, reason] = [new AbortController(), new Error("enough")];
    const loop = async () => {
      for await (const _ of await open(cancellation.signal)) cancellation.abort(reason);
    };
    await assert.rejects(loop, reason);
  }
});

test("the failure of a shard stops the others, and is passed on after their work", async () => {
  await using member = await startTestMember();
  const hf = await member.connect(PATIENT);
  const [failure, stopped] = [new Error("it has failed"), [] as number[]];
  let begun = 0;
  const sharing = hf.shards("g", { count: 3 }, async ({ number, signal }) => {
    if (++begun === 3) throw failure;
    await new Promise((resolve) => signal.addEventListener("abort", resolve));
    stopped.push(number);
    signal.throwIfAborted();
  });
  await assert.rejects(sharing, failure);
  assert.deepEqual([stopped.length, (await hf.list("g/")).size], [2, 0]);
});

test("work may start a request for its own lock that it does not await", async () => {
  await using member = await startTestMember();
  const hf = await member.connect(PATIENT);
  const { later } = await hf.lock("a", () => ({ later: hf.lock("a", () => "next") }));
  assert.equal(await later, "next");
});

test("a view, a published key and a finished watch let the process exit", async () => {
  await using member = await startTestMember();
  const program = `import { connect } from "holdfast-client";
    const hf = await connect({ timeoutMs: 60_000 });
    await hf.publish("k", "v");
    for await (const update of hf.watch("k")) break;
    console.log(String((await hf.view("k")).snapshot().values.get("k")));`;
  const variables = { ETCDCTL_ENDPOINTS: member.endpoint };
  assert.equal(await run([NODES.oldest, write("exits.mjs", program)], variables), "v");
});
