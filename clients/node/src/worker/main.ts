// The worker thread. It makes all requests, so a blocked event loop delays no renewal or release.

import { type MessagePort, parentPort, workerData } from "node:worker_threads";
import { adoptAuthorities } from "../authorities.js";
import { workerClock as clock } from "../clock.js";
import { Busy, HoldfastError, messageOf } from "../errors.js";
import type { Call, Log, Report, Service } from "../messages.js";
import type { Settings } from "../settings.js";
import { lastKnown, loadLogin, loadTrust } from "./files.js";
import { dialer } from "./http.js";
import { createService } from "./service.js";

const port = parentPort as MessagePort;
const notify = (report: Report) => port.postMessage(report);
const log: Log = (event, text) => notify({ kind: "event", event, text });

async function start(settings: Settings): Promise<Service> {
  adoptAuthorities(settings.authorities);
  const trust = lastKnown(() => loadTrust(settings));
  if (settings.endpoints.some((it) => it.startsWith("https:"))) await trust();
  const load = (it: Settings) => loadLogin(it, log);
  const login = await load(settings);
  const service = createService(settings, { clock, ...dialer(trust), login, load, notify });
  return {
    ...service,
    configure(next) {
      if (!settings.authorities) adoptAuthorities(next.authorities);
      return service.configure(next);
    },
  };
}

/** These have nothing to do in a worker that has not started. */
const OPTIONAL: (keyof Service)[] = ["keep", "cancel", "explain", "beginClose", "close"];

let service: Promise<Service> | undefined;

/** A file that was unusable may be there for the next call. */
function noteFailedStart(error: unknown): never {
  const { endpoints, ttlMs } = workerData as Settings;
  service = undefined;
  const state = { endpoint: endpoints[0] as string, ttlMs, usableUntil: 0 };
  notify({ kind: "session", state: { ...state, trouble: messageOf(error) } });
  throw error;
}

port.on("message", async ({ id, method, parameters }: Call) => {
  service ??= start(workerData).catch(noteFailedStart);
  try {
    const started = await (OPTIONAL.includes(method) ? service.catch(() => undefined) : service);
    const value = started && (await Reflect.apply(started[method], undefined, parameters));
    notify({ kind: "result", id, value });
  } catch (error) {
    const { code } = error instanceof HoldfastError ? error : new HoldfastError();
    const holder = error instanceof Busy ? error.holder : undefined;
    notify({ kind: "error", id, code, message: messageOf(error), holder });
  }
});
