// Reads what each user has, and the largest prefixes.

import { read } from "./api.js";

/** @import { Bytes } from "./bytes.js" */

/** A busy member needs longer than usual to visit millions of keys. */
const TIMEOUT_MS = 60_000;

/**
 * @typedef {object} WireUsage
 * @property {Partial<Record<"user" | "connections" | "sessions" | "places" | "leases", string>>[]} [users]
 * @property {string} [omitted_users]
 * @property {{ prefix?: string, keys: string, size_bytes: string, is_flat?: boolean }[]} [prefixes]
 * @property {string} [keys]
 * @property {string} [size_bytes]
 * @property {string[]} [notes]
 */
/** @typedef {Awaited<ReturnType<typeof readUsage>>} Usage */

/** @param {Bytes} prefix */
export async function readUsage(prefix) {
  const wire = /** @type {WireUsage} */ (
    await read("holdfast.v1.Usage/Measure", { prefix: btoa(prefix) }, TIMEOUT_MS)
  );
  return {
    users: (wire.users ?? []).map((it) => ({
      name: it.user ?? "",
      connections: Number(it.connections ?? 0),
      sessions: Number(it.sessions ?? 0),
      places: Number(it.places ?? 0),
      leases: Number(it.leases ?? 0),
    })),
    omittedUsers: Number(wire.omitted_users ?? 0),
    groups: (wire.prefixes ?? []).map((it) => ({
      prefix: atob(it.prefix ?? ""),
      keys: Number(it.keys),
      sizeBytes: Number(it.size_bytes),
      isFlat: it.is_flat ?? false,
    })),
    keys: Number(wire.keys ?? 0),
    sizeBytes: Number(wire.size_bytes ?? 0),
    notes: wire.notes ?? [],
  };
}
