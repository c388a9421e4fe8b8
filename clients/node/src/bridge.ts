// Calls the methods of the worker thread, which makes all requests.

import { Worker } from "node:worker_threads";
import { type Deferred, deferred } from "./clock.js";
import { Closed, errorOf, type HoldfastError, messageOf } from "./errors.js";
import type { Call, Notice, Report, Service } from "./messages.js";
import type { Settings } from "./settings.js";
import source from "./worker-source.js";

export class Bridge {
  readonly #worker: Worker;
  readonly #calls = new Map<number, Deferred<unknown>>();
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
      else this.#take(report.id)?.reject(errorOf(report.code, report.message));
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
  async call<M extends keyof Service>(
    method: M,
    ...parameters: Parameters<Service[M]>
  ): Promise<Awaited<ReturnType<Service[M]>>> {
    if (this.#end) throw this.#end;
    const call: Call = { id: ++this.#lastId, method, parameters };
    this.#worker.postMessage(call);
    const answer = deferred<unknown>();
    this.#calls.set(call.id, answer);
    this.#worker.ref();
    return (await answer.promise) as Awaited<ReturnType<Service[M]>>;
  }

  /** For a call that only ends something. It fails only if the worker, and so that thing, is gone. */
  async finish<M extends "cancel" | "release" | "beginClose">(
    method: M,
    ...parameters: Parameters<Service[M]>
  ): Promise<void> {
    try {
      await this.call(method, ...parameters);
    } catch (error) {
      if (error !== this.#end) throw error;
    }
  }

  async stop(): Promise<void> {
    this.#fail(new Closed("the client is closed"));
    await this.#worker.terminate();
  }

  #take(id: number): Deferred<unknown> | undefined {
    const call = this.#calls.get(id);
    this.#calls.delete(id);
    if (this.#calls.size === 0 && !this.#end) this.#worker.unref();
    return call;
  }

  #fail(error: HoldfastError): void {
    this.#end ??= error;
    for (const id of [...this.#calls.keys()]) this.#take(id)?.reject(this.#end);
  }
}
