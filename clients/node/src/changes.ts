// A condition variable.

import { type Clock, deferred } from "./clock.js";
import { onAbort, type Signal } from "./stop.js";

export class Changes {
  readonly #listeners = new Set<() => void>();

  constructor(private readonly clock: Clock) {}

  notify(): void {
    for (const listener of this.#listeners) listener();
  }

  /** Waits until `isReady()`, until `endAt`, or until `signal` aborts. Returns `isReady()`. */
  async until(isReady: () => boolean, endAt?: number, signal?: Signal): Promise<boolean> {
    // Another waiter may run first, and undo the condition.
    while (!isReady() && !signal?.aborted && (endAt === undefined || this.clock.now() < endAt)) {
      const { promise, resolve } = deferred<void>();
      const listener = () => isReady() && resolve();
      this.#listeners.add(listener);
      const cancelTimer = endAt === undefined ? undefined : this.clock.at(endAt, resolve);
      const forget = onAbort(signal, resolve);
      await promise;
      this.#listeners.delete(listener);
      cancelTimer?.();
      forget();
    }
    return isReady();
  }
}
