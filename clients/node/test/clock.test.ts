import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { test } from "node:test";
import { clockOf, deferred } from "../src/clock.js";
import { onAbort } from "../src/stop.js";

const HOUR_MS = 3_600_000;
/** Only a failing test takes this long. */
const PATIENCE = { timeout: 60_000 };

const activeTimers = () => process.getActiveResourcesInfo().filter((it) => it === "Timeout").length;

test("distant timers share one of Node's, which keeps the process alive only for them", () => {
  const [clock, before] = [clockOf(() => 0), activeTimers()];
  for (const count of [100, 1]) {
    const cancels = Array.from({ length: count }, () => clock.at(HOUR_MS, assert.fail));
    assert.equal(activeTimers(), before + 1);
    for (const cancel of cancels) cancel();
    assert.equal(activeTimers(), before);
  }
});

test("after a suspension, only the timers that are due fire", PATIENCE, async () => {
  let time = 0;
  const [clock, fired] = [clockOf(() => time), deferred<void>()];
  clock.at(HOUR_MS, assert.fail)();
  const cancels = [1, HOUR_MS].map((laterMs) => clock.at(HOUR_MS + laterMs, assert.fail));
  clock.at(HOUR_MS, fired.resolve);
  time = HOUR_MS;
  await fired.promise;
  for (const cancel of cancels) cancel();
});

test("calls that share a signal have one listener, which goes with the last", (context) => {
  const controller = new AbortController();
  const listeners = () => getEventListeners(controller.signal, "abort").length;
  const [forgotten, kept] = [context.mock.fn(), context.mock.fn()];
  onAbort(controller.signal, forgotten)();
  assert.equal(listeners(), 0);
  const forget = onAbort(controller.signal, forgotten);
  onAbort(controller.signal, kept);
  assert.equal(listeners(), 1);
  forget();
  controller.abort();
  assert.deepEqual([forgotten.mock.callCount(), kept.mock.callCount()], [0, 1]);
});
