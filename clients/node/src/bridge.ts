// Calls the methods of the worker thread, which makes all requests.

import { Worker } from "node:worker_threads";
import { type Deferred, deferred, isDoneBy, systemClock } from "./clock.js";
import { Closed, errorOf, type HoldfastError, messageOf, OutcomeUnknown } from "./errors.js";
import type { Call, Notice, Report, Service } from "./messages.js";
import type { Settings } from "./settings.js";
import source from "./worker-source.js";

type Result<M extends keyof Service> = Promise<Awaited<ReturnType<Service[M]>>>;

interface Pending extends Deferred<unknown> {
  method: keyof Service;
  keepsAlive: boolean;
}

const WRITES: (keyof Service)[] = [
  "put",
  "delete",
  "deletePrefix",
  "transact",
  "publish",
  "proclaim",
];

/** A worker cannot end while it reads a file or looks a name up, and either can hang. */
const TERMINATION_MS = 1_000;

export class Bridge {
  readonly #worker: Worker;
  readonly #calls = new Map<number, Pending>();
  /** How many of them keep the process alive. */
  #keepers = 0;
  #lastId = 0;
  /** Set when the worker has ended. */
  #end?: HoldfastError;

  /** `onDeath` is called if the worker ends by itself. */
  constructor(
    settings: Settings,
    onNotice: (notice: Notice) => void,
    onDeath: (error: HoldfastError) => void,
  ) {
    this.#worker = new Worker(source, {
      eval: true,
      workerData: settings,
      // The application's flags could load its instrumentation, or make the source a module.
      execArgv: [],
      env: {},
      // V8 would let the garbage of a busy worker take 48 MB.
      resourceLimits: { maxYoungGenerationSizeMb: 12 },
    });
    this.#worker.on("message", (report: Report) => {
      if (report.kind === "result") this.#take(report.id)?.resolve(report.value);
      else if (report.kind !== "error") onNotice(report);
      else this.#take(report.id)?.reject(errorOf(report.code, report.message, report.holder));
    });
    const die = (cause: unknown) => {
      if (this.#end) return;
      const error = new Closed(`the client's worker has ended: ${messageOf(cause)}`, { cause });
      this.#fail(error);
      onDeath(error);
    };
    this.#worker.on("error", die);
    this.#worker.on("exit", (code) => die(`its exit code is ${code}`));
    this.#worker.unref();
  }

  /** The process stays alive until the call has ended. */
  call<M extends keyof Service>(method: M, ...parameters: Parameters<Service[M]>): Result<M> {
    return this.#post(method, parameters, true) as Result<M>;
  }

  /** The process may exit during the call. */
  callInBackground<M extends keyof Service>(
    method: M,
    ...parameters: Parameters<Service[M]>
  ): Result<M> {
    return this.#post(method, parameters, false) as Result<M>;
  }

  /** For a call that has nothing left to do if the worker is gone. */
  async finish<M extends "cancel" | "release" | "beginClose" | "keep" | "explain">(
    method: M,
    ...parameters: Parameters<Service[M]>
  ): Promise<Awaited<ReturnType<Service[M]>> | undefined> {
    try {
      return await this.call(method, ...parameters);
    } catch (error) {
      if (error !== this.#end) throw error;
    }
  }

  async stop(): Promise<void> {
    this.#fail(new Closed("the client is closed"));
    await isDoneBy(systemClock, systemClock.now() + TERMINATION_MS, this.#worker.terminate());
  }

  async #post(method: keyof Service, parameters: unknown[], keepsAlive: boolean): Promise<unknown> {
    if (this.#end) throw this.#end;
    const call: Call = { id: ++this.#lastId, method, parameters };
    this.#worker.postMessage(call);
    const answer = { ...deferred<unknown>(), method, keepsAlive };
    this.#calls.set(call.id, answer);
    if (keepsAlive && this.#keepers++ === 0) this.#worker.ref();
    return answer.promise;
  }

  #take(id: number): Pending | undefined {
    const call = this.#calls.get(id);
    this.#calls.delete(id);
    if (call?.keepsAlive && --this.#keepers === 0 && !this.#end) this.#worker.unref();
    return call;
  }

  #fail(error: HoldfastError): void {
    this.#end ??= error;
    const doubt = new OutcomeUnknown(`the write may have taken effect: ${this.#end.message}`);
    for (const [id, { method }] of this.#calls) {
      this.#take(id)?.reject(WRITES.includes(method) ? doubt : this.#end);
    }
  }
}
