import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { Readable } from "node:stream";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { Worker } from "node:worker_threads";
import { completed } from "../src/returned.js";

const COLLECTIONS: ((part: unknown) => unknown)[] = [
  (it) => it,
  (it) => [[it]],
  (it) => new Set([it]),
  (it) => new Map([["label", it]]),
  (it) => new Map([[it, it]]),
  (it) => ({ label: { it } }),
  (it) => Object.assign(Object.create(null), { it }),
  (it) => runInNewContext("({ list: [it] })", { it }),
  (it) => [Promise.resolve({ it })],
];

function* lines(): Generator<string> {
  yield "paid";
}

function fail(): never {
  throw new Error("the bank is down");
}

test("each standard collection is searched", async () => {
  const [good, bad] = [spawnSync("true"), spawnSync("false")];
  for (const collect of COLLECTIONS) {
    await completed(collect(good));
    await assert.rejects(completed(collect(bad)), /ended with 1/);
    await assert.rejects(completed(collect(Promise.resolve().then(fail))), /bank/);
    await assert.rejects(completed(collect(lines())), /lazy iterator/);
  }
  await assert.rejects(completed(new Map([[bad, "label"]])), /ended with 1/);
});

test("a process counts by its end, whether or not that has come", async () => {
  const ended = spawn("false");
  await once(ended, "exit");
  await completed([spawn("true"), new Worker("", { eval: true })]);
  for (const [start, failure] of [
    [() => ended, /false has ended with 1/],
    [() => spawn("sh", ["-c", "kill $$"]), /SIGTERM/],
    [() => spawn("/missing"), /ENOENT/],
    [() => spawnSync("sh", ["-c", "kill $$"]), /SIGTERM/],
    [() => spawnSync("/missing"), /ENOENT/],
    [() => new Worker("throw new Error('bank')", { eval: true }), /bank/],
  ] as const) {
    await assert.rejects(completed({ count: 1, part: start() }), failure);
  }
});

test("a failure is thrown only after all other parts have ended", async () => {
  const late = spawn("sleep", ["0.1"]);
  const parts = [spawnSync("false"), Promise.resolve([late, Promise.resolve().then(fail)])];
  await assert.rejects(completed(parts), /ended with 1/);
  assert.equal(late.exitCode, 0);
});

test("data is a success, and stays unread", async () => {
  const [beside, values, stream] = [lines(), ["paid"].values(), Readable.from(["paid"])];
  const response = { status: 404, pid: 7 };
  for (const data of [null, { count: 1, beside }, [[], beside], values, stream, response]) {
    assert.equal(await completed(data), data);
  }
  await completed([Buffer.alloc(1), new Error(), new Array(2 ** 32 - 1), fail]);
  assert.deepEqual([...beside, ...values, ...(await stream.toArray())], ["paid", "paid", "paid"]);
});

test("no code of the application runs", async () => {
  const trapped = new Proxy({}, { get: fail, ownKeys: fail, getPrototypeOf: fail });
  const getters = Object.defineProperty({}, "status", { get: fail, enumerable: true });
  const overridden = [[], new Set(), new Map()].map((it) =>
    Object.assign(it, { [Symbol.iterator]: fail, keys: fail, values: fail }),
  );
  // biome-ignore lint/suspicious/noThenProperty: A query builder runs its query in `then`.
  await completed([trapped, Object.create(trapped), getters, overridden, { then: fail }]);
});

test("cycles, depth and shared parts do not hide a failure", async () => {
  let value: unknown[] = [spawnSync("false")];
  value.push(value);
  for (let depth = 0; depth < 50_000; depth++) value = [value, value];
  await assert.rejects(completed(value), /ended with 1/);
});
