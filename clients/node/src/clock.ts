// Time, in milliseconds, and waits that can be cancelled.

import { uptime } from "node:os";
import timers from "node:timers";
import { onAbort, type Stop } from "./stop.js";

export interface Clock {
  /** It is the same in all threads. */
  now(): number;
  /** Calls `action` at `time`, but not synchronously. Returns a function that cancels this. */
  at(time: number, action: () => void): () => void;
}

/** Timers stand still while the machine is suspended, so each looks at the clock this often. */
const LOOK_MS = 500;
const SOON_MS = 2 * LOOK_MS;

// Leases follow real time, so the fake timers of an application's tests must not replace these.
const { setTimeout, clearTimeout } = timers;
const nanoseconds = process.hrtime.bigint;

/** On Linux, only the uptime counts suspension. Elsewhere it may have whole seconds. */
function now(): number {
  return process.platform === "linux" ? uptime() * 1000 : Number(nanoseconds()) / 1e6;
}

let recent = { stamp: Number.NaN, time: 0 };

/** The uptime is a file, so read it only when a cheap clock has ticked. A suspension moves `Date`. */
function recentNow(): number {
  const stamp = Date.now() + Math.floor(process.uptime() * 1000);
  if (stamp !== recent.stamp) recent = { stamp, time: now() };
  return recent.time;
}

/** Timers that are not due soon share one of Node's. */
export function clockOf(now: () => number, { keepsAlive = true } = {}): Clock {
  const marked = (timer: NodeJS.Timeout) => (keepsAlive ? timer.ref() : timer.unref());
  const distant = new Map<() => void, number>();
  let sweeper: NodeJS.Timeout | undefined;

  function sweep(): void {
    const soon = now() + SOON_MS;
    for (const [arm, time] of distant) {
      if (time >= soon) continue;
      distant.delete(arm);
      arm();
    }
    sweeper = distant.size > 0 ? marked(setTimeout(sweep, LOOK_MS)) : undefined;
  }

  function at(time: number, action: () => void): () => void {
    let timer: NodeJS.Timeout | undefined;
    function arm(): void {
      const leftMs = time - now();
      if (leftMs > SOON_MS) {
        distant.set(arm, time);
        sweeper = marked(sweeper ?? setTimeout(sweep, LOOK_MS));
      } else {
        const look = () => (now() >= time ? action() : arm());
        timer = marked(setTimeout(look, Math.min(Math.max(leftMs, 0), LOOK_MS)));
      }
    }
    arm();
    return () => {
      clearTimeout(timer);
      if (distant.delete(arm) && distant.size === 0) sweeper?.unref();
    };
  }

  return { now, at };
}

export const systemClock = clockOf(now);
/** Its timers let the process exit. */
export const backgroundClock = clockOf(now, { keepsAlive: false });
/** Not for the application's thread, whose tests may freeze `Date`. */
export const workerClock = clockOf(recentNow);

/** Returns whether `promise` has been fulfilled by `time`. Rejects if it does so before. */
export function isDoneBy(clock: Clock, time: number, promise: Promise<unknown>): Promise<boolean> {
  return new Promise((resolve, reject) => {
    const cancel = clock.at(time, () => resolve(false));
    promise.then(() => resolve(true), reject).then(cancel);
  });
}

/** Returns at `time`, or as soon as `signal` aborts. */
export async function pauseUntil(clock: Clock, time: number, signal?: Stop): Promise<void> {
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
