// What the application's thread and the worker send each other.

export type EventName =
  | "lost"
  | "disconnected"
  | "connected"
  | "waiting"
  | "refused"
  | "crashed"
  | "unrecorded"
  | "unreleased"
  | "password_file"
  | "reap"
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
}

/** The fields of `/v1/locks/acquire` that are the same in each poll. */
export interface Terms {
  name: string;
  shared?: true;
  limit?: number;
  weight?: number;
  value?: string;
  once?: string;
  attempts?: number | "unlimited";
  retention_seconds?: number;
}

export interface Wish {
  /** Names the hold in all later messages. */
  hold: number;
  terms: Terms;
  waitMs: number;
  /** Within that time, the wait outlasts a store that is full for so long. Default 0. */
  fullStoreMs?: number;
  /** The memory of its `Lease`. */
  memory: SharedArrayBuffer;
}

export interface Grant {
  token: number;
  slot: number;
  floor: number;
  attempt?: number;
  asked?: Ask;
}

export interface Outcome {
  result: "succeeded" | "failed";
  detail?: string;
  keep_lock?: true;
}

/** The fields of a release that say how its hold has ended. */
export interface Parting {
  /** The work of `once` has not begun, so the member takes its start back. */
  unused?: true;
  /** This client has given the hold up by its own clock. */
  lost?: "unconfirmed" | "watchdog";
}

/** The methods of the worker. */
export interface Service {
  connect(): Promise<void>;
  /** `done` is the attempt of `once` that has succeeded before. */
  acquire(wish: Wish): Promise<Grant | { done: number }>;
  /** Ends the wait of `acquire`, unless that is over. */
  cancel(hold: number): Promise<void>;
  /** Records the result of `once` within `offerMs`, and releases unless `keep_lock` is set. */
  record(hold: number, outcome: Outcome, offerMs: number): Promise<void>;
  /** Returns within the timeout. The release may then continue in the background. */
  release(hold: number, parting?: Parting): Promise<void>;
  get(key: string, hold?: number): Promise<Uint8Array | undefined>;
  put(key: string, value: Uint8Array, hold: number): Promise<void>;
  delete(key: string, hold: number): Promise<boolean>;
  proclaim(value: string, hold: number): Promise<void>;
  leader(name: string): Promise<Leader | undefined>;
  /** Ends all waits and the pauses between attempts, and stops offering results after `patienceMs`. */
  beginClose(patienceMs: number): Promise<void>;
  /** Waits up to `patienceMs` for the background, and fails if a release is left undone. */
  drain(patienceMs: number): Promise<void>;
}

export interface Call {
  id: number;
  method: keyof Service;
  parameters: unknown[];
}

/** What the worker reports without being asked. */
export type Notice =
  | { kind: "event"; event: EventName; text: string }
  | { kind: "ended"; hold: number }
  /** A poll of this wait has not got the lock. */
  | { kind: "busy"; hold: number; holder?: Holder }
  | { kind: "asked"; hold: number; ask: Ask }
  /** The latest failure of a renewal, or nothing after a success. */
  | { kind: "trouble"; text?: string };

export type Report =
  | Notice
  | { kind: "result"; id: number; value: unknown }
  | { kind: "error"; id: number; code: string; message: string };
