import assert from "node:assert/strict";
import { test } from "node:test";
import { LockLost } from "../src/errors.js";
import { Hold, type Parts } from "../src/hold.js";
import { Cause, Lease } from "../src/lease.js";
import type { Terms } from "../src/messages.js";
import { termsOf } from "../src/terms.js";
import { onceOf, TestClock, VALID_MS } from "./world.js";

function granted(terms: Terms = termsOf("a", {})) {
  const [clock, lease] = [new TestClock(), new Lease()];
  lease.begin(clock.now() + VALID_MS);
  const partings: unknown[] = [];
  const finish = async (_method: string, _hold: number, parting: unknown) => partings.push(parting);
  const bridge = { finish } as unknown as Parts["bridge"];
  const grant = { token: 5, places: new Map(), memory: lease.memory };
  const onLoss = (cause: string) => new LockLost(cause);
  const hold = new Hold({
    bridge,
    clock,
    grant,
    onLoss,
    handle: 1,
    terms,
    hasLeftAll: () => false,
  });
  return { clock, lease, hold, partings };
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

test("after a success no listener is called, even by a close, but each check fails", async (context) => {
  const { clock, hold } = granted();
  const listener = context.mock.fn();
  hold.signal.addEventListener("abort", listener);
  hold.end({ hasReturned: true });
  hold.stop(new Error("the client is closed"));
  await clock.advance(VALID_MS);
  await hold.release();
  assert.throws(() => hold.signal.throwIfAborted(), LockLost);
  assert.deepEqual([hold.signal.aborted, listener.mock.callCount()], [true, 0]);
});

test("listeners are called when the work throws, and at an explicit release", async (context) => {
  for (const end of [(it: Hold) => it.end({ hasReturned: false }), (it: Hold) => it.release()]) {
    const { hold } = granted();
    const listener = context.mock.fn();
    hold.signal.addEventListener("abort", listener);
    await end(hold);
    assert.equal(listener.mock.callCount(), 1);
  }
});

test("a release names only a loss by the client's own clock", async () => {
  for (const [cause, parting] of [
    [Cause.Late, { lost: "unconfirmed" }],
    [Cause.Watchdog, { lost: "watchdog" }],
    [Cause.Gone, undefined],
  ] as const) {
    const { lease, hold, partings } = granted();
    lease.end(cause);
    await assert.rejects(hold.release(), LockLost);
    assert.deepEqual(partings, [parting]);
  }
  const { hold, partings } = granted();
  hold.stop(new LockLost("another client has asked for it"));
  await hold.release();
  assert.deepEqual(partings, [undefined]);
});

test("a grant that no work has received is no loss, and no attempt", async () => {
  for (const terms of [onceOf(), termsOf("a", {})]) {
    const { clock, hold, partings } = granted(terms);
    clock.time += VALID_MS;
    await hold.discard();
    assert.deepEqual(partings, [terms.once && { unused: true }]);
  }
});

test("a blocked loop finds the cluster's first reason for a loss", () => {
  const { lease, hold } = granted();
  lease.end(Cause.Gone, "taken by änn: stuck");
  lease.end(Cause.Replaced, "later");
  assert.match(hold.signal.reason.message, /taken away: taken by änn: stuck$/);
});

test("the watchdog is seen without the worker, and late progress does not undo it", async () => {
  const { clock, lease, hold, partings } = granted();
  lease.watch(clock.now(), 1_000);
  clock.time += 1_000;
  hold.progress();
  await assert.rejects(hold.release(), /no progress/);
  assert.deepEqual(partings, [{ lost: "watchdog" }]);
});
