// Keeps one piece of data fresh by asking for it again and again.
//
// A feed has at most one call under way, and makes none while the page is hidden or paused. So the
// cost for the member does not depend on how fast locks change, and any outage ends by itself.

import { CallError, Code } from "./api.js";
import { redraw } from "./dom.js";

/** Data are stale when their successor is overdue by this much. */
const OVERDUE_MS = 3000;
/** How long the first call after a pause may take before old data count as stale. */
const CATCH_UP_MS = 500;
/** The longest wait between calls that fail. */
const MAX_RETRY_MS = 4000;

/** @type {number | undefined} */
let pausedAt;

export function isPaused() {
  return pausedAt !== undefined;
}

/** @param {boolean} paused */
export function setPaused(paused) {
  pausedAt = paused ? performance.now() : undefined;
  redraw();
}

/** @template Data */
export class Feed {
  /**
   * The latest answer. It outlasts an outage, but not a refusal.
   * @type {Data | undefined}
   */
  data;
  /**
   * Why the latest call failed.
   * @type {CallError | undefined}
   */
  error;
  #load;
  #intervalMs;
  #receivedAt = performance.now();
  #failures = 0;
  /** @type {number | undefined} When the call that is under way began. */
  #askedAt;
  #isStopped = false;

  /**
   * @param {(previous: Data | undefined) => Promise<Data>} load
   * @param {number} intervalMs
   */
  constructor(load, intervalMs = 1000) {
    this.#load = load;
    this.#intervalMs = intervalMs;
    this.#poll();
  }

  stop() {
    this.#isStopped = true;
  }

  get ageMs() {
    return performance.now() - this.#receivedAt;
  }

  /** How far the times in the data have run on. They stop when the next answer is late. */
  get elapsedMs() {
    const elapsed = (pausedAt ?? performance.now()) - this.#receivedAt;
    return Math.max(0, Math.min(elapsed, 2 * this.#intervalMs));
  }

  get isStale() {
    if (this.error) return this.error.isOutage;
    const waitedMs = performance.now() - (this.#askedAt ?? Number.POSITIVE_INFINITY);
    return this.ageMs > this.#intervalMs + OVERDUE_MS && waitedMs > CATCH_UP_MS;
  }

  async #poll() {
    while (!this.#isStopped) {
      if (document.hidden || isPaused()) {
        await new Promise((resolve) => addEventListener("redraw", resolve, { once: true }));
        continue;
      }
      this.#askedAt = performance.now();
      await this.#refresh();
      this.#askedAt = undefined;
      redraw();
      const retryMs = Math.min((this.#failures * this.#intervalMs) / 4, MAX_RETRY_MS);
      await new Promise((resolve) => setTimeout(resolve, Math.max(this.#intervalMs, retryMs)));
    }
  }

  async #refresh() {
    try {
      const data = await this.#load(this.data);
      if (isPaused() && this.data !== undefined) return;
      this.data = data;
      this.error = undefined;
      this.#failures = 0;
      this.#receivedAt = performance.now();
    } catch (error) {
      if (!(error instanceof CallError)) reportError(error);
      this.error = error instanceof CallError ? error : new CallError(Code.unknown, String(error));
      this.#failures += 1;
      if (!this.error.isOutage) this.data = undefined;
    }
  }
}
