// Reads keys. A value can have megabytes, so each is fetched once, and again only when it changes.

import { read } from "./api.js";
import { intersect, prefixSpan } from "./bytes.js";
import { readRights } from "./read-cluster.js";

/** @import { Bytes, Span } from "./bytes.js" */

const PAGE_KEYS = 50;
const VALUES_PER_CALL = 10;
/** A refresh fetches no further values beyond this size. The next one continues. */
const MAX_REFRESH_BYTES = 1 << 20;

/**
 * @typedef {Partial<Record<"key" | "value" | "version" | "create_revision" | "mod_revision"
 *   | "lease", string>>} WireKey
 * @typedef {{ kvs?: WireKey[] }} WireRange
 */

/**
 * @typedef {object} Key
 * @property {Bytes} name
 * @property {Bytes | undefined} value Absent until it is fetched.
 * @property {string} version
 * @property {string} created
 * @property {string} modified
 * @property {string | undefined} lease
 */

/**
 * One page of the keys under `prefix` that the user may read.
 * @param {Bytes} prefix
 * @param {Bytes | undefined} after The last key of the page before.
 * @param {Key[]} known
 */
export async function readKeys(prefix, after, known) {
  const wanted = prefixSpan(prefix);
  if (after && after >= wanted.start) wanted.start = `${after}\0`;
  // The member refuses a range unless all of it is readable.
  const { readable } = await readRights();
  /** @type {Key[]} */
  const keys = [];
  for (const span of readable.flatMap((it) => intersect(it, wanted) ?? [])) {
    keys.push(...(await readNames(span, PAGE_KEYS + 1 - keys.length)));
    if (keys.length > PAGE_KEYS) break;
  }
  const page = await withValues(keys.slice(0, PAGE_KEYS), known);
  return { keys: page, next: keys.length > PAGE_KEYS ? page.at(-1)?.name : undefined };
}

/**
 * @param {Bytes} name
 * @param {Key | undefined} known
 */
export async function readKey(name, known) {
  const keys = await readNames({ start: name, end: `${name}\0` }, 1);
  return (await withValues(keys, known ? [known] : [])).at(0);
}

/**
 * @param {Span} span
 * @param {number} limit
 */
async function readNames({ start, end = "\0" }, limit) {
  const request = { key: btoa(start), range_end: btoa(end), limit, keys_only: true };
  const { kvs = [] } = /** @type {WireRange} */ (await read("v3/kv/range", request));
  return kvs.map((wire) => key(wire, undefined));
}

/**
 * @param {Key[]} keys
 * @param {Key[]} known
 */
async function withValues(keys, known) {
  const complete = keys.map(
    (it) => known.find((old) => old.modified === it.modified && old.name === it.name) ?? it,
  );
  const missing = [...complete.entries()].filter(([, it]) => it.value === undefined);
  let fetchedBytes = 0;
  while (missing.length > 0 && fetchedBytes < MAX_REFRESH_BYTES) {
    const batch = missing.splice(0, VALUES_PER_CALL);
    const success = batch.map(([, it]) => ({ request_range: { key: btoa(it.name) } }));
    const { responses } = /** @type {{ responses: { response_range: WireRange }[] }} */ (
      await read("v3/kv/txn", { success })
    );
    for (const [position, [index]] of batch.entries()) {
      const wire = responses[position]?.response_range.kvs?.[0];
      if (wire) complete[index] = key(wire, atob(wire.value ?? ""));
      fetchedBytes += wire?.value?.length ?? 0;
    }
  }
  return complete;
}

/**
 * @param {WireKey} wire
 * @param {Bytes | undefined} value
 * @returns {Key}
 */
function key(wire, value) {
  return {
    name: atob(wire.key ?? ""),
    value,
    version: wire.version ?? "0",
    created: wire.create_revision ?? "0",
    modified: wire.mod_revision ?? "0",
    lease: wire.lease,
  };
}
