/// <reference types="node" preserve="true" />
export type {
  CallOptions,
  Client,
  CloseOptions,
  Done,
  LeadOptions,
  LockOptions,
  OnceOptions,
} from "./client.js";
export { connect } from "./client.js";
export {
  Busy,
  Closed,
  Exhausted,
  HoldfastError,
  InvalidArgument,
  LockLost,
  OutcomeUnknown,
  PermissionDenied,
  Refused,
  StaleToken,
  StillHeld,
  Unauthenticated,
  Unavailable,
  Unrecorded,
  Unsupported,
} from "./errors.js";
export type { Attempt, Guard, Held, Term } from "./hold.js";
export type { Ask, EventName, Leader } from "./messages.js";
export type { Options } from "./settings.js";
