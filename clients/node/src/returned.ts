// What the work of `once` has returned may still be running, have failed, or never have begun.
//
// Only finished work is a success. The search opens arrays, sets, maps and plain objects, at any
// depth and in linear time. It consumes no iterator, and calls no getter or trap of a proxy.

import { ChildProcess, type SpawnSyncReturns } from "node:child_process";
import type { EventEmitter } from "node:events";
import { types } from "node:util";
import { Worker } from "node:worker_threads";

/** The result of `spawnSync` has no class, but always these properties. */
const SPAWN_SYNC_KEYS = ["status", "signal", "output", "pid", "stdout", "stderr"];

/** Waits for all that `value` stands for, and then throws the first failure or returns it. */
export async function completed<T>(value: T): Promise<T> {
  await new Search(value).conclude();
  return value;
}

class Search {
  readonly #seen = new Set<object>();
  /** None of them rejects. */
  readonly #waits: Promise<void>[] = [];
  #failure?: { reason: unknown };
  #hasData = false;
  #hasLazy = false;

  constructor(value: unknown) {
    this.#add(value);
  }

  async conclude(): Promise<void> {
    // The list grows by what each promise resolves to.
    for (const wait of this.#waits) await wait;
    if (this.#failure) throw this.#failure.reason;
    // Beside other results, an iterator is one more result.
    if (this.#hasLazy && !this.#hasData) {
      throw new TypeError("the work has returned a lazy iterator: it must run that to its end");
    }
  }

  /** It does not yield, so each promise gets a handler before its rejection could end the process. */
  #add(value: unknown): void {
    const unread: object[] = [];
    const note = (part: unknown, isResult = true) => {
      if (typeof part !== "object" || part === null || types.isProxy(part)) {
        this.#hasData ||= isResult;
      } else if (!this.#seen.has(part)) {
        this.#seen.add(part);
        unread.push(part);
      }
    };
    note(value);
    for (const part of unread) {
      if (types.isMap(part)) {
        // A key is a label for its value.
        for (const key of Map.prototype.keys.call(part)) note(key, false);
      }
      const items = this.#open(part);
      if (items?.length === 0) this.#hasData = true;
      for (const item of items ?? []) note(item);
    }
  }

  /** Returns the items of a collection, none for other data, and undefined for work. */
  #open(part: object): unknown[] | undefined {
    if (types.isMap(part)) return [...Map.prototype.values.call(part)];
    if (types.isSet(part)) return [...Set.prototype.values.call(part)];
    if (Array.isArray(part)) return valuesOf(part);
    const classes = prototypesOf(part);
    if (types.isPromise(part)) this.#await(part);
    else if (classes.includes(ChildProcess.prototype))
      this.#await(endOfChild(part as ChildProcess));
    else if (classes.includes(Worker.prototype)) this.#await(endOfWorker(part as Worker));
    else if (isLazy(part, classes)) this.#hasLazy = true;
    // Under Jest, plain objects have one of two prototypes, so this counts them instead.
    else if (classes.length > 1 || types.isModuleNamespaceObject(part)) return [];
    else if (isSpawnSyncResult(part)) this.#await(endOfSpawnSync(part));
    else return valuesOf(part);
    return undefined;
  }

  #await(promise: Promise<unknown>): void {
    const fail = (reason: unknown) => {
      this.#failure ??= { reason };
    };
    this.#waits.push(promise.then((result) => this.#add(result)).catch(fail));
  }
}

/** The value of a property, or undefined if it has a getter. */
function ownValue(owner: object, key: PropertyKey): unknown {
  return Object.getOwnPropertyDescriptor(owner, key)?.value;
}

function valuesOf(owner: object): unknown[] {
  return Object.keys(owner).map((key) => ownValue(owner, key));
}

/** The nearest comes first. Unlike `instanceof`, this stops at a proxy. */
function prototypesOf(part: object): object[] {
  const chain: object[] = [];
  for (let it = Object.getPrototypeOf(part); it; it = Object.getPrototypeOf(it)) {
    if (types.isProxy(it)) break;
    chain.push(it);
  }
  return chain;
}

/** A generator, or the result of a method such as `Iterator.prototype.map`. */
function isLazy(part: object, [prototype = {}]: object[]): boolean {
  return (
    types.isGeneratorObject(part) || ownValue(prototype, Symbol.toStringTag) === "Iterator Helper"
  );
}

function isSpawnSyncResult(part: object): part is SpawnSyncReturns<unknown> {
  return SPAWN_SYNC_KEYS.every(
    (key) => Object.getOwnPropertyDescriptor(part, key)?.writable !== undefined,
  );
}

async function endOfSpawnSync({ status, signal, error }: SpawnSyncReturns<unknown>): Promise<void> {
  if (status !== 0) throw error ?? new Error(`the process has ended with ${signal ?? status}`);
}

async function endOfChild(child: ChildProcess): Promise<void> {
  // An abort is an error too, but only a process that has not started has no exit.
  const end = child.signalCode ?? child.exitCode ?? (await exitOf(child, child.pid === undefined));
  if (end !== 0) throw typeof end === "object" ? end : endedWith(child.spawnfile, end);
}

/** A worker that has ended has no exit code any more. */
async function endOfWorker(worker: Worker): Promise<void> {
  const end = worker.threadId === -1 ? 0 : await exitOf(worker, false);
  if (end !== 0) throw typeof end === "object" ? end : endedWith("the worker", end);
}

/** Resolves to 0 after a success, and otherwise to the first error, the signal or the code. */
function exitOf(emitter: EventEmitter, endsAtError: boolean): Promise<Error | string | number> {
  let failure: Error | undefined;
  return new Promise((resolve) => {
    emitter.on("exit", (code, signal) => resolve(code === 0 ? 0 : (failure ?? signal ?? code)));
    emitter.on("error", (error) => {
      failure ??= error;
      if (endsAtError) resolve(error);
    });
  });
}

function endedWith(what: string, end: string | number): Error {
  return new Error(`${what} has ended with ${end}`);
}
