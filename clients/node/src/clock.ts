// Time, in milliseconds, and waits that can be cancelled.

import { setMaxListeners } from "node:events";
import { uptime } from "node:os";
import timers from "node:timers";

export interface Clock {
  /** It is the same in all threads. */
  now(): number;
  /** Calls `action` at `time`, but not synchronously. Returns a function that cancels this. */
  at(time: number, action: () => void): () => void;
}

/** Timers stand still while the machine is suspended, so each looks at the clock this often. */
const LOOK_MS = 500;

// Leases follow real time, so the fake timers of an application's tests must not replace these.
const { setTimeout, clearTimeout } = timers;
const nanoseconds = process.hrtime.bigint;

/** On Linux, only the uptime counts suspension. Elsewhere it may have whole seconds. */
function now(): number {
  return process.platform === "linux" ? uptime() * 1000 : Number(nanoseconds()) / 1e6;
}

function at(time: number, action: () => void): () => void {
  const arm = () => setTimeout(look, Math.min(Math.max(time - now(), 0), LOOK_MS));
  let timer = arm();
  function look(): void {
    if (now() >= time) action();
    else timer = arm();
  }
  return () => clearTimeout(timer);
}

export const systemClock: Clock = { now, at };

/** A controller whose signal may have any number of listeners. */
export function newController(): AbortController {
  const controller = new AbortController();
  setMaxListeners(0, controller.signal);
  return controller;
}

/** Calls `action` when `signal` aborts, or at once if it has. Returns a function that cancels. */
export function onAbort(signal: AbortSignal | undefined, action: () => void): () => void {
  if (signal?.aborted) action();
  else signal?.addEventListener("abort", action, { once: true });
  return () => signal?.removeEventListener("abort", action);
}

/** As `AbortSignal.any`, with a function that frees it, because Node 20 keeps each one. */
export function anyOf(...signals: (AbortSignal | undefined)[]): [AbortSignal, () => void] {
  const any = newController();
  const listeners = signals.map((it) => onAbort(it, () => any.abort(it?.reason)));
  function forget(): void {
    for (const forgetOne of listeners) forgetOne();
  }
  return [any.signal, forget];
}

/** Settles as `promise` does, or rejects with the reason of `signal`. */
export function unlessAborted<T>(promise: Promise<T>, signal?: AbortSignal): Promise<T> {
  return new Promise((resolve, reject) => {
    const forget = onAbort(signal, () => reject(signal?.reason));
    promise.then(resolve, reject).finally(forget);
  });
}

/** Returns whether `promise` has been fulfilled by `time`. Rejects if it does so before. */
export function isDoneBy(clock: Clock, time: number, promise: Promise<unknown>): Promise<boolean> {
  return new Promise((resolve, reject) => {
    const cancel = clock.at(time, () => resolve(false));
    promise.then(() => resolve(true), reject).finally(cancel);
  });
}

/** Returns at `time`, or as soon as `signal` aborts. */
export async function pauseUntil(clock: Clock, time: number, signal?: AbortSignal): Promise<void> {
  const { promise, resolve } = deferred<void>();
  const cancel = clock.at(time, resolve);
  const forget = onAbort(signal, resolve);
  await promise;
  cancel();
  forget();
}

export interface Deferred<T> {
  promise: Promise<T>;
  resolve(value: T): void;
  reject(error: unknown): void;
}

/** `Promise.withResolvers`, which Node 20 lacks. */
export function deferred<T>(): Deferred<T> {
  const parts = {} as Deferred<T>;
  parts.promise = new Promise((resolve, reject) => Object.assign(parts, { resolve, reject }));
  return parts;
}
