// Checks the arguments of a request for locks, and turns them into its terms.

import { encoded } from "./keys.js";
import { type Claim, SHARED, type Terms } from "./messages.js";
import type { LockOptions, Names, OnceOptions, Want } from "./options.js";
import { describeNumber } from "./secrets.js";
import { duration, expect } from "./settings.js";

export const DEFAULT_ATTEMPTS = 3;
const MAX_NAMES = 16;
/** A request that the member cannot read would end the stream that all holds share. */
const MAX_REQUEST_BYTES = 1 << 20;
const MAX_LABEL_BYTES = 256;
/** Before cluster version 7, only this value makes its waiters standbys, which raise no alert. */
const ONCE_VALUE = "holdfast:once";

export function termsOf(names: Names, options: LockOptions, role: Terms["role"] = "lock"): Terms {
  const { mode, limit, weight, value } = options;
  const list: readonly (string | Want)[] = Array.isArray(names) ? names : [names];
  const wants = list.map((it) =>
    Array.isArray(names) && typeof it === "object" ? it : { name: it as string },
  );
  const claims = wants.map((it) => claimOf({ mode, limit, weight, value, ...it }));
  const [first, ...rest] = claims;
  expect(
    first !== undefined && rest.length < MAX_NAMES,
    `pass 1 to ${MAX_NAMES} names, not ${claims.length}`,
  );
  const all = claims.map((it) => it.name);
  expect(new Set(all).size === all.length, `the names must differ: ${all.join(", ")}`);
  const sizeOf = (it: Claim) =>
    Buffer.byteLength(it.name) + Buffer.byteLength(it.value ?? "", "base64");
  const bytes = claims.reduce((sum, it) => sum + sizeOf(it), 0);
  expect(bytes <= MAX_REQUEST_BYTES, "the names and values of a request must not exceed 1 MiB");
  return { claims: [first, ...rest], role, label: labelOf(options) };
}

export function labelOf({ label = "" }: { label?: string }): string {
  if (label === "") return label;
  // A member would refuse half a surrogate pair, and with it all commands of the same Send.
  expect(
    typeof label === "string" && !/\p{Cs}/u.test(label),
    "the label must be a well-formed string",
  );
  const bytes = Buffer.byteLength(label);
  expect(
    bytes <= MAX_LABEL_BYTES,
    `the label must have at most ${MAX_LABEL_BYTES} bytes, not ${bytes}`,
  );
  return label;
}

export function claimOf({ name, mode = "exclusive", limit, weight = 1, value }: Want): Claim {
  expectIdentifying(`${name}`);
  expect(typeof name === "string" && name !== "", "the name must be a string, and not empty");
  expect(mode === "exclusive" || mode === "shared", "mode must be exclusive or shared");
  expect(mode !== "shared" || limit === undefined, "a shared lock has no limit: pass only one");
  const most = mode === "shared" ? SHARED : limit === undefined ? 1 : limit;
  expectWhole("limit", most, SHARED);
  expectWhole("weight", weight, most);
  return { name, weight, limit: most, value: value === undefined ? undefined : encoded(value) };
}

export function onceTermsOf(name: string, id: string, options: OnceOptions): Terms {
  const { attempts = DEFAULT_ATTEMPTS } = options;
  expect(typeof id === "string", "the id must be a string");
  expectIdentifying(id);
  const isCount = attempts === Infinity || (Number.isInteger(attempts) && attempts >= 1);
  const rule = "attempts must be a whole number from 1, or Infinity";
  expect(isCount, `${rule}, not ${describeNumber(attempts)}`);
  const retentionSeconds = Math.ceil((duration("retentionMs", options.retentionMs) ?? 0) / 1000);
  const once = { id, attempts: attempts > SHARED ? 0 : attempts, retentionSeconds };
  return { ...termsOf([{ name }], { value: ONCE_VALUE, label: options.label }), once };
}

export function expectWhole(name: string, value: number, most: number): void {
  const isWhole = Number.isInteger(value) && value >= 1 && value <= most;
  expect(isWhole, `${name} must be a whole number from 1 to ${most}, not ${describeNumber(value)}`);
}

/** Refuses a name or id that all invoices would share, so that `once` would skip all but the first. */
function expectIdentifying(text: string): void {
  const cure = "use a field of the object, or await the promise";
  expect(!/\[object [A-Z]\w*\]/.test(text), `${text} identifies no object: ${cure}`);
  // Inside a part these can be ordinary words, and a program can mean `null`.
  const missing = /(?:^|[/:])(undefined|NaN|Invalid Date)(?:$|[/:])/.exec(text)?.[1];
  expect(!missing, `${text} has ${missing} in place of a value: check the variable that it shows`);
}
