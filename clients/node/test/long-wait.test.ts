import assert from "node:assert/strict";
import { test } from "node:test";
import { callSite } from "../src/context.js";
import { describeBlocking, refuseReentry, warnOfLongWait } from "../src/long-wait.js";
import { type Obstacle, SHARED } from "../src/messages.js";
import type { LockOptions } from "../src/options.js";
import { termsOf } from "../src/terms.js";
import { RIVAL, TestClock } from "./world.js";

function own(name: string, limit = 1, isWorking = true) {
  return { name, isWorking, places: new Map([[name, { slot: 0, floor: 1, weight: 1, limit }]]) };
}

function waiting(answer?: Obstacle, waitMs = Infinity) {
  const [clock, lines] = [new TestClock(), [] as string[]];
  let obstacle: Obstacle | undefined;
  const waiter = {
    outer: [own("a"), own("released", 1, false)],
    site: () => "here",
    explain() {
      obstacle = answer;
    },
    obstacle: () => obstacle,
  };
  const terms = termsOf("b", { label: "order 8" });
  const log = (event: string, text: string) => lines.push(`${event}: ${text}`);
  const end = warnOfLongWait(clock, log, { terms, waitMs }, waiter);
  return { clock, lines, end };
}

test("a long wait names the holder, the caller's locks and its place, once", async () => {
  const { clock, lines } = waiting({ name: "b", holder: RIVAL });
  await clock.advance(600_000);
  assert.deepEqual(lines, [
    'waiting: still waiting for lock "b" (label "order 8") after 30 s; ' +
      'it is held by rival (label "order 7") (token 1); this caller holds "a"; it asked at here',
  ]);
});

test("without an answer the holder is unknown", async () => {
  const { clock, lines } = waiting();
  await clock.advance(30_000);
  assert.match(lines.join(), /its holder is unknown/);
});

test("a wait that has ended, or that ends at that moment, is silent", async () => {
  const [ended, limited] = [waiting(), waiting(undefined, 30_000)];
  await ended.clock.advance(29_000);
  ended.end();
  for (const { clock, lines } of [ended, limited]) {
    await clock.advance(60_000);
    assert.deepEqual(lines, []);
  }
});

test("the warning of a holder names both requests, and where it has taken the lock", () => {
  const blocking = {
    name: "a",
    heldMs: 50_900,
    waitedMs: 47_000,
    waiting: 1,
    gaveUp: 2,
    waiter: RIVAL,
  };
  assert.equal(
    describeBlocking(blocking, 'my "own"', "here"),
    '"a" (label "my \\"own\\"") has kept others waiting for 47 s; it has been held for 50 s; ' +
      '1 still waiting, 2 gave up; the first waiter is rival (label "order 7"); it was taken at here',
  );
});

test("a request fails only if the caller's own holds exclude it, and their work continues", async () => {
  const cases: [ReturnType<typeof own>[], LockOptions, endsSoon: boolean, fails: boolean][] = [
    [[own("a")], {}, false, true],
    [[own("a")], {}, true, false],
    [[own("b")], {}, false, false],
    [[own("a", SHARED)], {}, false, true],
    [[own("a", SHARED)], { mode: "shared" }, false, false],
    [[own("a", 2)], { limit: 2 }, false, false],
    [[own("a", 2), own("a", 2)], { limit: 2 }, false, true],
  ];
  for (const [index, [outer, options, endsSoon, fails]] of cases.entries()) {
    const [clock, errors] = [new TestClock(), [] as Error[]];
    refuseReentry(clock, termsOf(["c", "a"], options), outer, (it) => errors.push(it));
    await clock.advance(1_000);
    for (const hold of outer) hold.isWorking = !endsSoon;
    await clock.advance(60_000);
    assert.equal(errors.length, Number(fails), `case ${index}`);
  }
});

test("the place of a call is the function that has made it", () => {
  const method = (): (() => string | undefined) => callSite(method);
  const transfer = () => method();
  assert.match(transfer()() ?? "", /^transfer \(.*long-wait\.test\.js:\d+:\d+\)$/);
});
