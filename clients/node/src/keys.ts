// The calls on keys that clients and guards have in common. A guard fences them.

import type { Bridge } from "./bridge.js";
import type { Setting } from "./messages.js";
import { expect } from "./settings.js";
import { decodeValue, encodeValue } from "./text.js";

/** A string is stored as UTF-8. */
export type Value = string | Uint8Array;

/** Keys with their values. `null` is a key that is deleted, or does not exist. */
export type Values = Readonly<Record<string, Value | null>> | ReadonlyMap<string, Value | null>;

export interface TransactOptions {
  /** The transaction changes nothing unless all these keys have these values. */
  expect?: Values;
}

export class Keys {
  constructor(
    private readonly bridge: Pick<Bridge, "call">,
    private readonly hold?: number,
  ) {}

  async get(key: string): Promise<Buffer | undefined> {
    const value = await this.bridge.call("get", checked("key", key), this.hold);
    return value === undefined ? undefined : decodeValue(value);
  }

  async put(key: string, value: Value): Promise<void> {
    return this.bridge.call("put", checked("key", key), encoded(value), this.hold);
  }

  async delete(key: string): Promise<boolean> {
    return this.bridge.call("delete", checked("key", key), this.hold);
  }

  async transact(changes: Values, options: TransactOptions = {}): Promise<boolean> {
    // Conditions in the place of the options would make the transaction unconditional.
    const isKnown =
      !(options instanceof Map) && Object.keys(options).every((it) => it === "expect");
    expect(isKnown, "pass the conditions of a transaction as { expect: { KEY: VALUE } }");
    const conditions = settingsOf(options.expect ?? {});
    return this.bridge.call("transact", settingsOf(changes), conditions, this.hold);
  }

  async compareAndSwap(
    key: string,
    expected: Value | null | undefined,
    value: Value | null,
  ): Promise<boolean> {
    return this.transact(new Map([[key, value]]), { expect: new Map([[key, expected ?? null]]) });
  }
}

export function checked(what: string, text: string, { mayBeEmpty = false } = {}): string {
  expect(typeof text === "string", `the ${what} must be a string`);
  expect(mayBeEmpty || text !== "", `the ${what} must not be empty`);
  return text;
}

export function encoded(value: Value): string {
  const isValue = typeof value === "string" || ArrayBuffer.isView(value);
  expect(
    isValue,
    `a value must be a string or a Uint8Array, not ${value === null ? value : typeof value}`,
  );
  return encodeValue(value);
}

/** `undefined` is refused, because a misspelled variable must not delete a key. */
function settingsOf(values: Values): Setting[] {
  expect(
    typeof values === "object" && values !== null,
    "pass keys and values as an object or a Map",
  );
  const entries = Symbol.iterator in values ? [...values] : Object.entries(values);
  return entries.map(([key, value]) => [
    checked("key", key),
    value === null ? undefined : encoded(value),
  ]);
}
