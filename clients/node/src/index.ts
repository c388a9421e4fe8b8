/// <reference types="node" preserve="true" />
export type { Client } from "./client.js";
export { connect, createClient } from "./client.js";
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
export type { Group } from "./group.js";
export type { Attempt, Guard, Held, Holding, RelaxOptions, Shard, Term } from "./hold.js";
export type { LockEvent } from "./hook.js";
export type { Contender, Incumbent, Queue } from "./insight.js";
export type { TransactOptions, Value, Values } from "./keys.js";
export type { Ask, EventName, Holder, Kind, Leader, Obstacle, Place, Status } from "./messages.js";
export type {
  CallOptions,
  CampaignOptions,
  CloseOptions,
  DeleteOptions,
  Done,
  GroupOptions,
  LeadOptions,
  LockOptions,
  Names,
  OnceOptions,
  ShardOptions,
  ViewOptions,
  Want,
} from "./options.js";
export type { Options } from "./settings.js";
export type { TestMember, TestMemberOptions } from "./testing.js";
export { startTestMember } from "./testing.js";
export type { Snapshot, Update, View } from "./watch.js";
