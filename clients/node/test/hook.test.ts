import assert from "node:assert/strict";
import { test } from "node:test";
import { Busy, LockLost } from "../src/errors.js";
import { Hook, type LockEvent, Trail } from "../src/hook.js";
import { termsOf } from "../src/terms.js";
import { RIVAL, TestClock } from "./world.js";

function hooked(onLock: (event: LockEvent) => unknown) {
  const [clock, lines] = [new TestClock(), [] as string[]];
  const hook = new Hook(onLock, clock, (event, text) => lines.push(`${event}: ${text}`));
  return { clock, lines, request: () => new Trail(hook, termsOf("a", { label: "own" })) };
}

test("a label is a well-formed string of at most 256 bytes", () => {
  const longest = "😀".repeat(64);
  assert.equal(termsOf("a", { label: longest }).label, longest);
  for (const label of [`${longest}x`, longest.slice(0, 3), 7, null]) {
    assert.throws(() => termsOf("a", { label: label as string }), { code: "invalid" });
  }
});

test("each phase has its own event, and only the first can change the label", () => {
  const [events, labels] = [[] as LockEvent[], [] as string[]];
  const trail = hooked((event) => {
    events.push(event);
    labels.push(event.label);
    event.label = event.phase;
  }).request();
  const [obstacle, loss] = [{ name: "a", holder: RIVAL }, new LockLost()];
  trail.granted(5, obstacle);
  trail.released(loss);
  assert.deepEqual([trail.terms.label, ...labels], ["requested", "own", "requested", "requested"]);
  assert.deepEqual(
    events.map((it) => [it.phase, it.outcome, it.token, it.obstacle, it.error]),
    [
      ["requested", undefined, undefined, undefined, undefined],
      ["waited", "granted", 5, obstacle, undefined],
      ["held", "lost", 5, obstacle, loss],
    ],
  );
});

test("only the caller's signal counts as a cancellation, and no hold follows a failure", () => {
  const signal = AbortSignal.abort();
  const outcomes: unknown[] = [];
  const { request } = hooked((it) => it.outcome && outcomes.push(it.outcome));
  for (const error of [signal.reason, new Busy(), new LockLost()]) {
    const trail = request();
    trail.released();
    trail.failed(error, undefined, signal);
  }
  assert.deepEqual(outcomes, ["cancelled", "busy", "failed"]);
});

const FAULTS: Record<string, (event: LockEvent) => unknown> = {
  throws(event) {
    event.label = "unfinished";
    throw new Error("no tracer");
  },
  rejects: () => Promise.reject(new Error("no tracer")),
  "rejects with an object that has no text": () => Promise.reject(Object.create(null)),
  "sets a long label": (event) => Object.assign(event, { label: "x".repeat(257) }),
  "sets a number": (event) => Object.assign(event, { label: 7 }),
};

for (const [fault, onLock] of Object.entries(FAULTS)) {
  test(`a hook that ${fault} changes nothing, and is logged once a minute`, async () => {
    const { clock, lines, request } = hooked(onLock);
    for (const count of [1, 1, 2]) {
      assert.equal(request().terms.label, "own");
      await clock.advance(30_000);
      assert.equal(lines.length, count);
    }
    assert.match(lines.join(), /^hook: the hook onLock has failed in the phase requested/);
  });
}
