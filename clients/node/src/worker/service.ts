// Puts the parts of the worker together. Its I/O comes from outside, so tests can script it.

import type { Clock } from "../clock.js";
import type { Log, Notice, Service } from "../messages.js";
import type { Settings } from "../settings.js";
import { Caller, type Login } from "./caller.js";
import { findCluster } from "./census.js";
import { Home } from "./home.js";
import { Keys } from "./keys.js";
import { Locks } from "./locks.js";
import { Renewer } from "./renewer.js";
import { type Dial, GREETING, type Names } from "./wire.js";

export interface World {
  clock: Clock;
  dial: Dial;
  names: Names;
  login?: Login;
  notify(notice: Notice): void;
}

export function createService(settings: Settings, world: World): Service {
  const { clock, dial, names, login, notify } = world;
  const log: Log = (event, text) => notify({ kind: "event", event, text });
  const home = new Home(settings.endpoints.length, log);
  const network = { settings, clock, dial, names, home, log };
  const caller = new Caller(network, login);
  const renewer = new Renewer(network, settings, caller, notify);
  const tools = { settings, clock, home, caller, renewer, log, notify };
  const locks = new Locks(tools);
  const keys = new Keys(tools, locks);
  return {
    async connect() {
      home.name = await findCluster(settings, dial, clock);
      await caller.call({ request: () => GREETING, endAt: clock.now() + settings.timeoutMs });
    },
    acquire: (wish) => locks.acquire(wish),
    cancel: async (hold) => locks.cancel(hold),
    record: (hold, outcome, offerMs) => locks.record(hold, outcome, offerMs),
    release: (hold, parting) => locks.release(hold, parting),
    get: (key, hold) => keys.get(key, hold),
    put: (key, value, hold) => keys.put(key, value, hold),
    delete: (key, hold) => keys.delete(key, hold),
    proclaim: (value, hold) => keys.proclaim(value, hold),
    leader: (name) => keys.leader(name),
    beginClose: async (patienceMs) => locks.beginClose(patienceMs),
    drain: (patienceMs) => locks.drain(patienceMs),
  };
}
