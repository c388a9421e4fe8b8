// Sends the new clients of this process to the member of a test, so that it takes no real lock.

import { expect, type Settings } from "./settings.js";

interface Registry {
  /** The endpoints of all test members, and of those that isolate. */
  members: Set<string>;
  isolating: Set<string>;
  /** The endpoints of each open client. */
  clients: Map<object, string[]>;
}

/** All copies of the package share it, because a test and its program may load different ones. */
export function registry(): Registry {
  const key = Symbol.for("holdfast-client.tests");
  const shared = globalThis as { [key]?: Registry };
  shared[key] ??= { members: new Set(), isolating: new Set(), clients: new Map() };
  return shared[key];
}

/** Returns the settings that `client` must use. */
export function admit(client: object, settings: Settings): Settings {
  const { members, isolating, clients } = registry();
  let { endpoints } = settings;
  if (isolating.size > 0 && !endpoints.every((it) => members.has(it))) {
    expect(
      isolating.size === 1,
      "several test members isolate this process: pass the endpoint of one",
    );
    endpoints = [...isolating];
  }
  clients.set(client, endpoints);
  return { ...settings, endpoints };
}
