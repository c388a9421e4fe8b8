// The client, as the application sees it.
//
// Several methods end with signatures whose work takes only a part of its `Holding`. They suit code
// that refers to a method's type, or that passes a guard of its own to the same work in a test.

import { callSite, enclosingHolds } from "./context.js";
import { Engine, type Origin } from "./engine.js";
import { type Group, joinGroup } from "./group.js";
import type { Attempt, Guard, Held, Hold, Holding, Shard, Term } from "./hold.js";
import { type Incumbent, incumbentOf, membersOf, observe, type Queue, queueOf } from "./insight.js";
import { checked, encoded, Keys, type TransactOptions, type Value, type Values } from "./keys.js";
import { lead, share } from "./loops.js";
import type { Leader, Status } from "./messages.js";
import { runOnce } from "./once.js";
import type {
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
} from "./options.js";
import { expect, type Options, resolveSettings } from "./settings.js";
import { termsOf } from "./terms.js";
import { listingOf, openView, type Update, type View, watch } from "./watch.js";
import { resultOf, run } from "./work.js";
import { checkPasswordFile } from "./worker/files.js";

export type Work<G, T> = (guard: G) => T | PromiseLike<T>;

/** Connects to the cluster, and checks its release and credentials. A process needs one client. */
export function connect(options: Options = {}): Promise<Client> {
  return Client.connect(options);
}

/**
 * Returns a client at once, which connects in the background. So a service can start during an outage.
 * Its calls wait for a member as they do in any outage, and `status()` shows whether one serves.
 */
export function createClient(options: Options = {}): Client {
  return Client.create(options);
}

/**
 * A write is applied at most once, and is repeated through the failure of a member. If its timeout ends
 * first, it rejects with `OutcomeUnknown` or, if it has certainly had no effect, with `Unavailable`.
 */
export class Client implements AsyncDisposable {
  readonly #engine: Engine;

  private constructor(options: Options) {
    this.#engine = new Engine(options);
  }

  static async connect(options: Options): Promise<Client> {
    const client = new Client(options);
    try {
      await client.#engine.bridge.call("connect");
    } catch (error) {
      await client.#engine.stop();
      throw error;
    }
    return client;
  }

  static create(options: Options): Client {
    checkPasswordFile(resolveSettings(options, process.env));
    const client = new Client(options);
    client.status();
    return client;
  }

  /** The state of the session, at once, for a readiness probe. Without a session, it opens one. */
  status(): Status {
    return this.#engine.status();
  }

  /** Replaces the endpoints for all later connections. The session and its holds continue. */
  setEndpoints(endpoints: string | readonly string[]): Promise<void> {
    return this.#engine.configure({ endpoints });
  }

  /**
   * Replaces the credentials, also a password file. Call it before the old ones stop working. A session
   * stays with the user who has opened it, for as long as that user can log in.
   */
  async setLogin(user: string, password: string): Promise<void> {
    const login = { user: checked("user", user), password: checked("password", password) };
    return this.#engine.configure({ ...login, passwordFile: undefined });
  }

  /**
   * Runs `work` under the lock, keeps that until the work has ended, and returns its result.
   *
   * Rejects with `LockLost` if the lock was lost meanwhile, whatever the work has done.
   */
  lock<T>(names: Names, work: Work<Holding, T>): Promise<T>;
  lock<T>(names: Names, options: LockOptions, work: Work<Holding, T>): Promise<T>;
  lock<T>(name: string, work: Work<Guard, T>): Promise<T>;
  lock<T>(name: string, options: LockOptions, work: Work<Guard, T>): Promise<T>;
  async lock<T>(names: Names, ...rest: Rest<LockOptions, Work<Holding, T>>): Promise<T> {
    const [options, work] = split(rest);
    const hold = await this.#take(names, options, callSite(Client.prototype.lock));
    const ending = await run(hold, work);
    await hold.release();
    return resultOf(hold, ending);
  }

  /** Takes the lock. It is renewed, and keeps the process alive, until it is released. */
  acquire(names: Names, options?: LockOptions): Promise<Held & Holding>;
  acquire(name: string, options?: LockOptions): Promise<Held>;
  async acquire(names: Names, options: LockOptions = {}): Promise<Held & Holding> {
    return this.#take(names, options, callSite(Client.prototype.acquire));
  }

  /**
   * Campaigns for `name`, and runs `work` in each term. A loss or a request to release stops the
   * work, and the loop campaigns again when that has ended. It also does after work that has thrown
   * `Unavailable` or `OutcomeUnknown`.
   *
   * It ends as other work does that was not told to stop, at a cancellation or a close, and on bad
   * credentials, permissions or arguments.
   */
  lead<T>(name: string, work: Work<Holding, T>): Promise<T>;
  lead<T>(name: string, options: CampaignOptions, work: Work<Holding, T>): Promise<T>;
  lead<T>(name: string, work: Work<Term, T>): Promise<T>;
  lead<T>(name: string, options: LeadOptions, work: Work<Term, T>): Promise<T>;
  async lead<T>(name: string, ...rest: Rest<CampaignOptions, Work<Holding, T>>): Promise<T> {
    return lead(this.#engine, name, ...split(rest));
  }

  /**
   * Runs `work` under the lock `name`, unless it has succeeded for `id` before, in any process.
   *
   * Work that throws, or ends after it was told to stop, has failed. Rejects with the error of the
   * work, or with `Exhausted`, `Unrecorded`, `LockLost` or `Busy`. The call waits for each
   * promise, child process and worker that the work returns, also inside an array, a set, a map or a
   * plain object. Their failure is that of the work, as is the exit code of a returned `spawnSync`.
   * Work that returns only a generator or another lazy iterator fails with a `TypeError`.
   *
   * It waits for space in a full store: for the whole wait if `waitMs` or `retryPauseMs` is set, and
   * otherwise for a minute.
   */
  once<T>(name: string, id: string, work: Work<Attempt & Holding, T>): Promise<Done<T>>;
  once<T>(
    name: string,
    id: string,
    options: OnceOptions,
    work: Work<Attempt & Holding, T>,
  ): Promise<Done<T>>;
  once<T>(name: string, id: string, work: Work<Attempt, T>): Promise<Done<T>>;
  once<T>(name: string, id: string, options: OnceOptions, work: Work<Attempt, T>): Promise<Done<T>>;
  async once<T>(
    name: string,
    id: string,
    ...rest: Rest<OnceOptions, Work<Attempt & Holding, T>>
  ): Promise<Done<T>> {
    return runOnce(this.#engine, name, id, ...split(rest));
  }

  /**
   * Divides the shards 0 to `count` - 1 evenly among the living members of a group, and runs `work` for
   * each of this member's. Its signal aborts when the shard moves. Work that returns earlier, or that
   * an outage ends, runs again after a second.
   *
   * A cancellation, a close or another error of the work stops all shards. The call then rejects with
   * that when all work has ended, and with an `AggregateError` for several errors.
   */
  async shards(group: string, options: ShardOptions, work: Work<Shard, unknown>): Promise<never> {
    split([options, work]);
    return share(this.#engine, group, options, work);
  }

  /** Joins a group, and resolves when this member is listed. */
  async group(name: string, options: GroupOptions = {}): Promise<Group> {
    return joinGroup(this.#engine, name, options);
  }

  /** The sorted ids of a group's members, with or without shards. It does not join. */
  async members(group: string): Promise<string[]> {
    return membersOf(this.#open(), group);
  }

  /** The present leader of the election `name`. */
  leader(name: string): Promise<Incumbent | undefined>;
  leader(name: string): Promise<Leader | undefined>;
  async leader(name: string): Promise<Incumbent | undefined> {
    const leader = await this.#open().bridge.call("leader", checked("name", name));
    return leader && incumbentOf(leader.value, leader.token, leader.owner);
  }

  /** Yields the leader of an election, or `undefined`, now and after each change. */
  observe(name: string, options: CallOptions = {}): AsyncGenerator<Incumbent | undefined, void> {
    return observe(this.#engine, name, options);
  }

  /** Who holds a lock, a semaphore or an election, and who waits. */
  async queue(name: string): Promise<Queue> {
    return queueOf(await this.#open().bridge.call("queue", checked("name", name)));
  }

  /** Reads a key, linearizably. */
  async get(key: string): Promise<Buffer | undefined> {
    return this.#keys().get(key);
  }

  /** Writes a key, without a fence. Under a lock, use its guard's `put`. */
  async put(key: string, value: Value): Promise<void> {
    return this.#keys().put(key, value);
  }

  /** Deletes a key, and returns whether it existed. */
  async delete(key: string): Promise<boolean> {
    return this.#keys().delete(key);
  }

  /** Makes all `changes` at once if all keys are as in `expect`, and returns whether. */
  async transact(changes: Values, options?: TransactOptions): Promise<boolean> {
    return this.#keys().transact(changes, options);
  }

  /** Writes a key if it has the `expected` value, and returns whether. `null` is no key. */
  async compareAndSwap(
    key: string,
    expected: Value | null | undefined,
    value: Value | null,
  ): Promise<boolean> {
    return this.#keys().compareAndSwap(key, expected, value);
  }

  /** All keys with this prefix in order, with their values at one revision. */
  async list(prefix: string): Promise<Map<string, Buffer>> {
    checked("prefix", prefix, { mayBeEmpty: true });
    return listingOf(await this.#open().bridge.call("list", prefix));
  }

  /**
   * Deletes all keys with this prefix, which must not be empty, and returns their number. Without
   * `force`, it rejects with `Refused` if they include a lock or a record of `once`.
   */
  async deletePrefix(prefix: string, { force }: DeleteOptions = {}): Promise<number> {
    return this.#open().bridge.call("deletePrefix", checked("prefix", prefix), force === true);
  }

  /**
   * Writes a key that lives as long as this client, such as the address of a service.
   *
   * The client restores it whenever it is missing, but leaves the value of another writer. Deleting or
   * overwriting it through this client ends that.
   */
  async publish(key: string, value: Value): Promise<void> {
    return this.#open().bridge.call("publish", checked("key", key), encoded(value));
  }

  /** Loads the keys with this prefix, and follows them in the background until the signal aborts. */
  async view(prefix: string, options: ViewOptions = {}): Promise<View> {
    return openView(this.#engine, prefix, options);
  }

  /**
   * Yields all keys with this prefix, and then the changes of each transaction. It continues through
   * outages. After a compaction or a restore, one update has all differences.
   */
  watch(prefix: string, options: CallOptions = {}): AsyncGenerator<Update, void> {
    return watch(this.#engine, prefix, options);
  }

  /** As `close()`, but all running jobs have `drainMs` to finish. */
  close(options: CloseOptions): Promise<void>;
  // TypeScript gives `close.bind(client)` the last signature, which must suit any listener.
  /**
   * Lets running work of `once` finish for up to 7 s, tells all work to stop, and returns when all
   * locks are released. Waits fail and leaders, shards and groups stop at once, and only running jobs
   * can take further locks.
   *
   * Rejects with `StillHeld` if work outlasts the grace and the timeout. The client then keeps
   * renewing, and closes when the work has ended. Rejects with `Unavailable` if a lock or a published
   * key is left to its TTL.
   */
  close(): Promise<void>;
  close(options?: CloseOptions): Promise<void> {
    return this.#engine.close(options);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #open(): Engine {
    this.#engine.closing.throwIfAborted();
    return this.#engine;
  }

  #keys(): Keys {
    return new Keys(this.#open().bridge);
  }

  #take(names: Names, options: LockOptions, site: Origin["site"]): Promise<Hold> {
    const { signal, waitMs = Infinity } = options;
    const origin = { signal, outer: enclosingHolds(), site, mayHang: options.waitMs === undefined };
    return this.#engine.hold({ terms: termsOf(names, options), waitMs }, origin);
  }
}

type Rest<O, W> = [work: W] | [options: O, work: W];

function split<O extends object, W>(rest: Rest<O, W>): [Partial<O>, W] {
  const [options, work] = rest.length === 1 ? [{}, rest[0]] : rest;
  // A generator would return before its work has begun.
  const isWork = typeof work === "function" && !/Generator/.test(work.constructor.name);
  expect(isWork, "the work must be a function, and no generator");
  return [options, work];
}
