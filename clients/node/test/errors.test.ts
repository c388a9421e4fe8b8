import assert from "node:assert/strict";
import { test } from "node:test";
import * as own from "../src/errors.js";

const other: typeof own = await import(new URL("../src/errors.js?copy", import.meta.url).href);

test("an error of another copy belongs to the same classes as one of this copy", () => {
  assert.notEqual(other.Busy, own.Busy);
  const classesOf = (error: unknown) =>
    Object.values(own).filter((it) => /^[A-Z]/.test(it.name) && error instanceof it);
  assert.deepEqual(classesOf(new other.StaleToken()), [
    own.HoldfastError,
    own.LockLost,
    own.StaleToken,
  ]);
  assert.deepEqual(classesOf(new other.LockLost()), [own.HoldfastError, own.LockLost]);
  assert.deepEqual(classesOf(other.errorOf("other", "")), [own.HoldfastError]);
  for (const foreign of [Object.assign(new Error(), { code: "busy" }), null, undefined, "busy"]) {
    assert.deepEqual(classesOf(foreign), []);
  }
});

test("an application's subclass has its own name and instances", () => {
  class Crowded extends own.Busy {}
  const error = new Crowded();
  const kinds = [Crowded, own.Busy, other.Busy].map((it) => error instanceof it);
  assert.deepEqual([error.name, ...kinds], ["Crowded", true, true, true]);
  assert.equal(new own.Busy() instanceof Crowded, false);
});
