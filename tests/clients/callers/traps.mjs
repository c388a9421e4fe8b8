// Programs with what is particular to Node. test_node.py runs `node traps.mjs MODE` beside the
// installed package. Each prints events as a driver does, and holds the lock MODE.
import { existsSync, open, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "holdfast-client";

const [mode] = process.argv.slice(2);
const ttlMs = Number(process.env.TTL) * 1000;
const POOL_THREADS = 4;

/** @type {(event: string, fields?: object) => void} */
const print = (event, fields) =>
  writeSync(1, `${JSON.stringify({ id: "work", event, ...fields })}\n`);
/** @type {(ms?: number) => void} */
const block = (ms) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
const isFinished = () => existsSync(process.env.FINISH);

let worker;
process.on("worker", (it) => {
  worker = it;
});

/** @type {Record<string, (held: import("holdfast-client").Guard) => unknown>} */
const works = {
  // It awaits each row, but its driver is synchronous, so the event loop never turns.
  async rows({ signal }) {
    while (!isFinished()) {
      signal.throwIfAborted();
      await block(20);
    }
  },
  stuck: () => block(),
  // Opening a pipe without a writer occupies a thread of libuv's pool.
  async pool({ signal }) {
    for (let count = 0; count < POOL_THREADS; count++) open(process.env.PIPE, () => {});
    while (!isFinished()) await sleep(20, null, { signal });
  },
  async orphan({ signal }) {
    worker.terminate();
    await sleep(2 ** 30, null, { signal });
  },
  idle() {},
  // Its event loop is blocked before its first term.
  candidate() {},
  // Its hook blocks the event loop before the work.
  hook: ({ signal }) => signal.throwIfAborted(),
};

/** @type {(event: import("holdfast-client").LockEvent) => void} */
function blockAfterGrant({ outcome, token }) {
  if (outcome !== "granted") return;
  print("granted", { token });
  while (!isFinished()) block(20);
}

const hf = await connect({
  onLock: mode === "hook" ? blockAfterGrant : undefined,
  ttlMs,
  timeoutMs: 20_000,
  watchdogMs: mode === "stuck" ? 1000 : undefined,
});
/** @type {(held: import("holdfast-client").Guard) => unknown} */
function work(held) {
  print("granted", { token: held.token });
  return works[mode](held);
}
try {
  const call = mode === "candidate" ? hf.lead(mode, work) : hf.lock(mode, work);
  while (mode === "candidate" && !isFinished()) block(20);
  await call;
  print("done");
} catch (error) {
  print("done", { error: error.code, message: error.message });
}
