// The options and results of the client's calls.

import type { Value } from "./keys.js";

export interface CallOptions {
  /** Ends the wait, or tells the work to stop. The call then rejects with its reason. */
  signal?: AbortSignal;
}

export interface LockOptions extends CallOptions {
  /** `shared` takes a read lock. */
  mode?: "exclusive" | "shared";
  /** Takes permits of a semaphore that has this many. */
  limit?: number;
  /** The number of those permits. Default 1. */
  weight?: number;
  /**
   * Rejects with `Busy` after this time, so 0 is a try. By default the wait has no limit, but work
   * that keeps waiting for its own lock gets `InvalidArgument` after 5 s.
   */
  waitMs?: number;
  /** What observers see of the holder. */
  value?: Value;
  /**
   * Names this request, such as a trace id or an order, in at most 256 bytes. Waiters and operators
   * see it beside the owner, as can every user who may read the lock. `onLock` can also set it.
   */
  label?: string;
}

/** One of several locks. What it leaves open comes from the options of the call. */
export interface Want extends Pick<LockOptions, "mode" | "limit" | "weight" | "value"> {
  name: string;
}

/**
 * A lock, or up to 16 that are taken all at once, with one token. Such requests cannot deadlock each
 * other. But one occupies its free names while it waits, so it can deadlock with nested locks.
 */
export type Names = string | readonly (string | Want)[];

export interface LeadOptions extends CallOptions {
  /** What others see of the leader, such as its address. */
  value?: string;
  /** As in `LockOptions`. */
  label?: string;
}

export interface CampaignOptions extends CallOptions {
  /** What others see of the leader, such as its address. */
  value?: Value;
  /** As in `LockOptions`. */
  label?: string;
}

export interface GroupOptions extends CallOptions {
  /** The id that others see, of 1 to 1,024 bytes. The default is unique. */
  member?: string;
}

export interface ShardOptions extends GroupOptions {
  /** The number of shards, up to 9,999. All members must pass the same. */
  count: number;
  /** The label of each shard's lock, as in `LockOptions`. */
  label?: string;
}

export interface ViewOptions extends CallOptions {
  /** Rejects with `Unavailable` if the keys are not loaded in this time. Default 30,000. */
  waitMs?: number;
}

export interface DeleteOptions {
  /** Also deletes locks, which are then lost, and records of `once`, whose jobs can run again. */
  force?: boolean;
}

export interface OnceOptions extends CallOptions {
  /** All callers together make this many. Default 3. It can be `Infinity`. */
  attempts?: number;
  /** The call stops queueing after this time. By default it allows an hour for each attempt. */
  waitMs?: number;
  /** The record is removed this long after the last attempt, and the id can then run again. */
  retentionMs?: number;
  /** After a failure, the call keeps the lock this long, and queues again. */
  retryPauseMs?: number;
  /** As in `LockOptions`. */
  label?: string;
}

export interface CloseOptions {
  /**
   * Work that runs under `lock`, `acquire` or `once` gets this long to finish, and 0 stops it at
   * once. By default the close waits only for work of `once`, for up to 7 s.
   */
  drainMs?: number;
}

/** The work has succeeded, in this call if it `ran`, and that is recorded. */
export type Done<T> = { ran: true; attempt: number; value: T } | { ran: false; attempt: number };
