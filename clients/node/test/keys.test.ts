import assert from "node:assert/strict";
import { test } from "node:test";
import type { Bridge } from "../src/bridge.js";
import { Keys } from "../src/keys.js";
import { SortedMap } from "../src/sorted-map.js";
import { decodeKey, encodeKey } from "../src/text.js";

function randomsOf(seed: number): (below: number) => number {
  let state = seed;
  return (below) => {
    state = (state * 48_271) % 2_147_483_647;
    return state % below;
  };
}

test("any bytes are a key of their own, and text stays text", () => {
  const random = randomsOf(1);
  const pieces = ["a", "ü", "€", "💀", "\ufeff"].map((it) => Buffer.from(it));
  for (let round = 0; round < 2_000; round++) {
    const parts = Array.from(
      { length: 6 },
      () => pieces[random(8)] ?? Buffer.of(0x80 + random(0x80)),
    );
    const base64 = Buffer.concat(parts).toString("base64", 0, 1 + random(12));
    assert.equal(encodeKey(decodeKey(base64)), base64);
  }
  assert.equal(decodeKey(Buffer.from("a/💀").toString("base64")), "a/💀");
});

test("a sorted map agrees with a plain one, and leaves its earlier states alone", () => {
  const [random, model] = [randomsOf(2), new Map<string, number>()];
  const states: [SortedMap<number>, [string, number][]][] = [];
  let map = new SortedMap<number>();
  for (let round = 0; round < 60; round++) {
    // The keys first grow, and then nearly vanish.
    const deletes = round < 30 ? 2 : 10;
    const change = () => [`${random(3_000)}`, random(10) < deletes ? null : round] as const;
    const changes = Array.from({ length: 1 + random(1_000) }, change);
    for (const [key, value] of changes) value === null ? model.delete(key) : model.set(key, value);
    map = map.with(changes);
    for (const [key] of changes) assert.equal(map.get(key), model.get(key));
    states.push([map, [...model].sort(([one], [other]) => (one < other ? -1 : 1))]);
  }
  for (const [state, entries] of states) {
    assert.deepEqual([state.size, [...state]], [entries.length, entries]);
  }
});

test("a slip in a transaction is refused, instead of deleting a key or dropping a condition", async () => {
  const keys = new Keys({ call: () => assert.fail("it was sent") } as Pick<Bridge, "call">);
  for (const [changes, options] of [
    [{ a: undefined }, {}],
    [{ a: 1 }, {}],
    [{ a: "1" }, { a: "0" }],
    [{ a: "1" }, new Map([["a", "0"]])],
    [{ "": "1" }, {}],
  ]) {
    await assert.rejects(keys.transact(changes as never, options as never), { code: "invalid" });
  }
});
