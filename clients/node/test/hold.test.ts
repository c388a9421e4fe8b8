import assert from "node:assert/strict";
import { test } from "node:test";
import { LockLost } from "../src/errors.js";
import { Hold, type Parts } from "../src/hold.js";
import { Lease } from "../src/lease.js";
import { TestClock, VALID_MS } from "./world.js";

function granted() {
  const [clock, lease] = [new TestClock(), new Lease()];
  lease.begin(clock.now(), clock.now() + VALID_MS);
  const bridge = { finish: async () => {} } as unknown as Parts["bridge"];
  const grant = { token: 5, slot: 0, floor: 5 };
  const onLoss = (cause: string) => new LockLost(cause);
  const hold = new Hold({ bridge, clock, lease, grant, onLoss, number: 1, terms: { name: "a" } });
  return { clock, lease, hold };
}

test("each check of the signal reads the clock, although no timer runs", () => {
  for (const check of [
    (signal: AbortSignal) => assert.equal(signal.aborted, true),
    (signal: AbortSignal) => assert.ok(signal.reason instanceof LockLost),
    (signal: AbortSignal) => assert.throws(() => signal.throwIfAborted(), LockLost),
  ]) {
    const { clock, hold } = granted();
    clock.time += VALID_MS - 1;
    hold.signal.throwIfAborted();
    clock.time += 1;
    check(hold.signal);
  }
});

test("listeners are called at the extended deadline, without a word from the worker", async () => {
  const { clock, lease, hold } = granted();
  const stopAt = lease.stopAt + 7_500;
  const calls: number[] = [];
  hold.signal.addEventListener("abort", () => calls.push(clock.now()));
  lease.extend(clock.now(), stopAt);
  await clock.advance(2 * VALID_MS);
  assert.deepEqual(calls, [stopAt]);
});

test("a release reports a loss during the work, but none after it", async () => {
  const [lost, kept] = [granted(), granted()];
  await kept.hold.release();
  for (const { clock } of [lost, kept]) clock.time += VALID_MS;
  await assert.rejects(lost.hold[Symbol.asyncDispose](), LockLost);
  await kept.hold.release();
});
