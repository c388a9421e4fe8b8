// Cancellation inside the library.
//
// A lock needs about ten signals. Node is slow to create an AbortSignal and to abort it, and walks
// through all its listeners to add or remove one. So only the application gets those.

const GIVEN_UP = new Error("it was given up");

/** A controller and its signal in one. */
export class Stop {
  aborted = false;
  reason: unknown;
  readonly actions = new Set<() => void>();

  abort(reason: unknown = GIVEN_UP): void {
    if (this.aborted) return;
    this.aborted = true;
    this.reason = reason;
    for (const action of this.actions) action();
  }

  throwIfAborted(): void {
    if (this.aborted) throw this.reason;
  }
}

export type Signal = Stop | AbortSignal;

/** One listener serves all calls that share a signal of the application. */
const relays = new WeakMap<AbortSignal, { stop: Stop; listener(): void }>();

/** Calls `action` when `signal` aborts, or at once if it has. Returns a function that cancels. */
export function onAbort(signal: Signal | undefined, action: () => void): () => void {
  if (!signal || signal.aborted) {
    if (signal) action();
    return () => {};
  }
  if (signal instanceof Stop) {
    signal.actions.add(action);
    return () => signal.actions.delete(action);
  }
  const relay = relays.get(signal) ?? {
    stop: new Stop(),
    listener: (): void => relay.stop.abort(),
  };
  relays.set(signal, relay);
  signal.addEventListener("abort", relay.listener);
  const forget = onAbort(relay.stop, action);
  return () => {
    forget();
    if (relay.stop.actions.size === 0) signal.removeEventListener("abort", relay.listener);
  };
}

/** As `AbortSignal.any`, with a function that frees it. */
export function anyOf(...signals: (Signal | undefined)[]): [Stop, () => void] {
  const any = new Stop();
  const listeners = signals.map((it) => onAbort(it, () => any.abort(it?.reason)));
  function forget(): void {
    for (const forgetOne of listeners) forgetOne();
  }
  return [any, forget];
}

/** Settles as `promise` does, or rejects with the reason of `signal`. */
export function unlessAborted<T>(promise: Promise<T>, signal?: Signal): Promise<T> {
  return new Promise((resolve, reject) => {
    const forget = onAbort(signal, () => reject(signal?.reason));
    promise.then(resolve, reject).then(forget);
  });
}
