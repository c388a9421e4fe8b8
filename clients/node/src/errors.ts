// The errors of the package. Match them by `instanceof` or by `code`.

import type { Holder } from "./messages.js";
import { escaped } from "./text.js";

export class HoldfastError extends Error {
  readonly code: string = "other";
  override readonly name: string = this.constructor.name;

  constructor(message?: string, options?: ErrorOptions) {
    super(typeof message === "string" ? escaped(message) : message, options);
  }
}

/** Others held the lock for the whole wait. */
export class Busy extends HoldfastError {
  override readonly code = "busy";
  /** The first holder with its label, unless there is none, or no member has named it in time. */
  readonly holder?: Holder;

  constructor(message?: string, options?: ErrorOptions & { holder?: Holder }) {
    super(message, options);
    this.holder = options?.holder;
  }
}

/** The hold has ended, so stop the work. Or a waiter was removed by force. */
export class LockLost extends HoldfastError {
  override readonly code: "lost" | "stale" = "lost";
}

/** A write was refused, because its hold has ended. */
export class StaleToken extends LockLost {
  override readonly code = "stale";
}

/** No member responded in time. */
export class Unavailable extends HoldfastError {
  override readonly code: "unavailable" | "unknown" = "unavailable";
}

/** The write's time or lock has ended first. It may have taken effect, so read before you repeat it. */
export class OutcomeUnknown extends Unavailable {
  override readonly code = "unknown";
}

/** The credentials are missing or wrong. */
export class Unauthenticated extends HoldfastError {
  override readonly code = "unauthenticated";
}

/** The user lacks a permission. */
export class PermissionDenied extends HoldfastError {
  override readonly code = "denied";
}

/** An argument or an option is wrong. */
export class InvalidArgument extends HoldfastError {
  override readonly code = "invalid";
}

/** The cluster is full, or has reached a limit. */
export class Refused extends HoldfastError {
  override readonly code: "refused" | "unsupported" = "refused";
}

/** The cluster is too old, or is not Holdfast. */
export class Unsupported extends Refused {
  override readonly code = "unsupported";
}

/** The id of `once` has no attempt left. */
export class Exhausted extends HoldfastError {
  override readonly code = "exhausted";
}

/** The result of `once` may not be recorded, so the work can run again. */
export class Unrecorded extends HoldfastError {
  override readonly code = "unrecorded";
}

/** The client is closed. */
export class Closed extends HoldfastError {
  override readonly code = "closed";
}

/** The client cannot close yet, because work still runs. */
export class StillHeld extends HoldfastError {
  override readonly code = "held";
}

/** A minifier renames the classes, but not these keys. */
const TYPES = {
  ...{ HoldfastError, Busy, LockLost, StaleToken, Unavailable, OutcomeUnknown, Unauthenticated },
  ...{ PermissionDenied, InvalidArgument, Refused, Unsupported, Exhausted, Unrecorded },
  ...{ Closed, StillHeld },
};
const BY_CODE = new Map<unknown, typeof HoldfastError>();
for (const [name, type] of Object.entries(TYPES)) {
  Object.defineProperty(type, "name", { value: name });
  BY_CODE.set(new type().code, type);
}

/** Marks the errors of all copies of the package, such as two bundles, or `import` and `require`. */
const MARK = Symbol.for("holdfast-client.error");
Object.defineProperty(HoldfastError.prototype, MARK, { value: true });
Object.defineProperty(HoldfastError, Symbol.hasInstance, { value: hasInstance });

/** An error of another copy counts as one of this copy's class with the same code. */
function hasInstance(this: typeof HoldfastError, value: unknown): boolean {
  if (typeof value !== "object" || value === null || !(MARK in value)) return false;
  const inherits = (error: object) => Object.prototype.isPrototypeOf.call(this.prototype, error);
  if (inherits(value)) return true;
  const type = BY_CODE.get(Reflect.get(value, "code")) ?? HoldfastError;
  return type === this || inherits(type.prototype);
}

/** Restores an error that has come from the worker. */
export function errorOf(code: string, message: string, holder?: Holder): HoldfastError {
  if (holder) return new Busy(message, { holder });
  return new (BY_CODE.get(code) ?? HoldfastError)(message);
}

export function messageOf(error: unknown): string {
  if (error instanceof AggregateError && !error.message) return messageOf(error.errors[0]);
  return error instanceof Error ? error.message : String(error);
}

/** The class of a thrown value, which need not be an error. */
export function typeOf(error: unknown): string {
  const name: unknown = error?.constructor?.name;
  return typeof name === "string" && name ? name : typeof error;
}
