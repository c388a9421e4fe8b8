import assert from "node:assert/strict";
import { test } from "node:test";
import { callSite } from "../src/context.js";
import { LongWait } from "../src/long-wait.js";
import { TestClock } from "./world.js";

function waiting(waitMs = Infinity) {
  const [clock, lines] = [new TestClock(), [] as string[]];
  const outer = [
    { name: "a", isWorking: true },
    { name: "released", isWorking: false },
  ];
  const log = (event: string, text: string) => lines.push(`${event}: ${text}`);
  const wait = new LongWait(clock, log, { terms: { name: "b" }, waitMs }, outer, () => "here");
  return { clock, lines, wait };
}

test("a long wait names the latest holder, the caller's locks and its place, once", async () => {
  const { clock, lines, wait } = waiting();
  wait.noteHolder({ owner: "earlier", token: 7 });
  await clock.advance(29_999);
  wait.noteHolder({ owner: "web:7", token: 42 });
  await clock.advance(600_000);
  assert.deepEqual(lines, [
    'waiting: still waiting for lock "b" after 30 s; it is held by web:7 (token 42); ' +
      'this caller holds "a"; it asked at here',
  ]);
});

test("without an answer the holder is unknown", async () => {
  const { clock, lines } = waiting();
  await clock.advance(30_000);
  assert.match(lines.join(), /its holder is unknown/);
});

test("a wait that has ended, or that ends at that moment, is silent", async () => {
  const [ended, limited] = [waiting(), waiting(30_000)];
  ended.wait.end();
  for (const { clock, lines } of [ended, limited]) {
    await clock.advance(60_000);
    assert.deepEqual(lines, []);
  }
});

test("the place of a call is the function that has made it", () => {
  const method = (): (() => string | undefined) => callSite(method);
  const transfer = () => method();
  assert.match(transfer()() ?? "", /^transfer \(.*long-wait\.test\.js:\d+:\d+\)$/);
});
