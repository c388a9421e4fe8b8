// What the application's thread and the worker send each other. Keys and names are text, and
// values are base64.

import type { FollowResponse, Lock } from "./proto.js";
import type { Settings } from "./settings.js";

export type EventName =
  | "lost"
  | "disconnected"
  | "connected"
  | "waiting"
  | "blocking"
  | "hook"
  | "refused"
  | "crashed"
  | "unrecorded"
  | "unreleased"
  | "password_file"
  | "reap"
  | "granted"
  | "released"
  | "stale"
  | "cannot_watch"
  | "rival"
  | "unpublished"
  | "hung"
  | "requeued"
  | "tokens_went_back"
  | "stray_endpoint"
  | "cluster_changed";

export type Log = (event: EventName, text: string) => void;

/** A request to release. */
export interface Ask {
  by: string;
  reason: string;
}

export interface Leader {
  value: string;
  token: number;
  owner: string;
}

/** The first holder of a lock that is busy. */
export interface Holder {
  owner: string;
  token: number;
  /** The label of its request, which is empty without one. */
  label: string;
}

/** What keeps a request waiting. */
export interface Obstacle {
  /** The first of its names that is not free. */
  name: string;
  /** It is absent if the user may no longer read the lock. */
  holder?: Holder;
}

/** What a request is for. Read locks, semaphores, shards and members of groups count as locks. */
export type Kind = "lock" | "election" | "once";

/** A hold has kept others waiting for long. */
export interface Blocking {
  name: string;
  heldMs: number;
  waitedMs: number;
  /** The numbers of present waiters, and of those that have given up. */
  waiting: number;
  gaveUp: number;
  /** The first present waiter, or else the last one that has given up. */
  waiter?: Holder;
}

/** A hold's part of one lock or semaphore. `slot` and `floor` are as in the guard. */
export interface Place {
  readonly slot: number;
  readonly floor: number;
  readonly weight: number;
  readonly limit: number;
}

/** The state of a client's session. */
export interface Status {
  /** Whether a member has confirmed the session in time, so that locks can be held. */
  connected: boolean;
  /** The endpoint that is used, or was used last. */
  endpoint: string;
  /** The id and the incarnation of the cluster, once a member has responded. */
  cluster?: string;
  /** Why the client is not connected. */
  trouble?: string;
}

/** The limit of a read lock, which is also the greatest. */
export const SHARED = 2 ** 32 - 1;

export interface Claim {
  name: string;
  weight: number;
  limit: number;
  value?: string;
}

export interface Terms {
  /** The first names the hold. */
  claims: [Claim, ...Claim[]];
  /** Only the work of a `lock` is a job, which a drain lets finish. */
  role: "lock" | "leader" | "shard" | "member";
  label: string;
  /** 0 attempts are unlimited, and a retention of 0 keeps the record. */
  once?: { id: string; attempts: number; retentionSeconds: number };
  /** For a shard: the id of its `join`. */
  membership?: number;
}

export function kindOf({ role, once }: Terms): Kind {
  if (once) return "once";
  return role === "leader" ? "election" : "lock";
}

/** A wait asks for its obstacle this long before that is needed, and never waits for the answer. */
export const EXPLAIN_MS = 500;

export interface Wish {
  /** Names the hold in all later messages. */
  hold: number;
  terms: Terms;
  waitMs: number;
  /** Within that time, `once` outlasts a store that is full for so long. Default 0. */
  fullStoreMs?: number;
  /** The obstacle is needed however the wait ends. */
  explains?: boolean;
}

/** `once` has no work to do. */
export interface Skip {
  /** The attempt that has succeeded before. */
  done: number;
  /** The token of the hold, now released, under which that was found. */
  token?: number;
}

export interface Grant {
  token: number;
  places: Map<string, Place>;
  attempt?: number;
  asked?: Ask;
  /** The memory of its `Lease`. */
  memory: SharedArrayBuffer;
}

export interface Outcome {
  result: "succeeded" | "failed";
  detail?: string;
  keepsLock?: true;
}

/** How a hold has ended. */
export interface Parting {
  /** The work of `once` has not begun, so the member takes its start back. */
  unused?: true;
  /** This client has given the hold up by its own clock. */
  lost?: "unconfirmed" | "watchdog";
}

/** A key with its value. Without one, the key is deleted or does not exist. */
export type Setting = [key: string, value?: string];

export interface Subscription {
  id: number;
  /** The fields of a FollowRequest, without the cursor. */
  subject: object;
  /** Whether a stale reader needs the present state, instead of the changes that it has missed. */
  skipsBacklog?: boolean;
}

/** The messages of one update, and when the last has arrived. */
export interface News {
  messages: FollowResponse[];
  at: number;
}

/** A state that no member has confirmed for this long is stale. Replacing a stream takes less. */
export const STALE_MS = 7_000;

/** The methods of the worker. With a `hold`, a call on keys is fenced. */
export interface Service {
  /** Opens the session, or fails within the timeout. */
  connect(): Promise<void>;
  /** Opens a session in the background, unless there is one. */
  keep(): Promise<void>;
  /** Replaces the endpoints and the login. */
  configure(settings: Settings): Promise<void>;
  /** Looks for a success of `once`, without its lock. */
  findSuccess(wish: Wish): Promise<Skip | undefined>;
  acquire(wish: Wish): Promise<Grant | Required<Skip>>;
  /** Stays in a group, through all losses, until it is cancelled. */
  join(id: number, terms: Terms): Promise<void>;
  /** Waits for the next update. After a failure it may be called again. */
  next(subscription: Subscription): Promise<News>;
  /** Ends the wait, the membership or the subscription with this number, unless that is over. */
  cancel(id: number): Promise<void>;
  /** Asks what `hold` waits for. An answer arrives as a notice. */
  explain(hold: number): Promise<void>;
  relax(hold: number, claim: Claim): Promise<void>;
  /** Records the result of `once` within `offerMs`, and releases unless `keepsLock` is set. */
  record(hold: number, outcome: Outcome, offerMs: number): Promise<void>;
  /** Returns within 3 s whether the release is confirmed. Otherwise it continues. */
  release(hold: number, parting?: Parting): Promise<boolean>;
  /** Waits for that confirmation, within the timeout. */
  released(hold: number): Promise<void>;
  get(key: string, hold?: number): Promise<string | undefined>;
  put(key: string, value: string, hold?: number): Promise<void>;
  delete(key: string, hold?: number): Promise<boolean>;
  deletePrefix(prefix: string, force: boolean): Promise<number>;
  transact(changes: Setting[], expected: Setting[], hold?: number): Promise<boolean>;
  list(prefix: string): Promise<FollowResponse[]>;
  publish(key: string, value: string): Promise<void>;
  proclaim(value: string, hold: number): Promise<void>;
  leader(name: string): Promise<{ value?: string; token: number; owner: string } | undefined>;
  queue(name: string): Promise<Lock>;
  /** Ends all waits and the pauses between attempts, and stops offering results after `patienceMs`. */
  beginClose(patienceMs: number): Promise<void>;
  /** Ends the session within `patienceMs`, and fails if a lock or a key is left to its TTL. */
  close(patienceMs: number): Promise<void>;
}

export interface Call {
  id: number;
  method: keyof Service;
  parameters: unknown[];
}

export interface SessionState extends Omit<Status, "connected"> {
  ttlMs: number;
  /** When holds end, unless the session is renewed before. */
  usableUntil: number;
}

/** What the worker reports without being asked. */
export type Notice =
  | { kind: "event"; event: EventName; text: string }
  | { kind: "ended"; hold: number }
  | { kind: "asked"; hold: number; ask: Ask }
  | { kind: "obstacle"; hold: number; obstacle: Obstacle }
  | { kind: "blocking"; hold: number; blocking: Blocking }
  | { kind: "session"; state: SessionState };

export type Report =
  | Notice
  | { kind: "result"; id: number; value: unknown }
  | { kind: "error"; id: number; code: string; message: string; holder?: Holder };
