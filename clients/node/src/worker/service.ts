// Puts the parts of the worker together. Its I/O comes from outside, so tests can script it.

import { type Clock, isDoneBy } from "../clock.js";
import { HoldfastError, Unavailable } from "../errors.js";
import type { Grant, Log, Notice, Service, Skip, Wish } from "../messages.js";
import type { Settings } from "../settings.js";
import { Stop } from "../stop.js";
import { Caller } from "./caller.js";
import { Census } from "./census.js";
import { Follower } from "./follow.js";
import { Groups } from "./groups.js";
import { Home } from "./home.js";
import { Jobs } from "./jobs.js";
import { Keys } from "./keys.js";
import { FAILOVER_MS, Locks } from "./locks.js";
import type { Credentials } from "./login.js";
import { Requests } from "./requests.js";
import { Stalls } from "./stalls.js";
import { type Dial, type Names, Passing } from "./wire.js";

/** A close waits this long for what harms nobody if it stays undone. */
const COURTESY_MS = 1_000;
const CLOSE_MS = 5_000;

export interface World {
  clock: Clock;
  dial: Dial;
  names: Names;
  login?: Credentials;
  /** Returns the credentials of new settings. */
  load(settings: Settings): Promise<Credentials | undefined>;
  notify(notice: Notice): void;
}

export function createService(settings: Settings, world: World): Service {
  const { clock, dial, names, notify } = world;
  const log: Log = (event, text) => notify({ kind: "event", event, text });
  const home = new Home(settings, log);
  const census = new Census({ settings, clock, dial, home, log });
  const network = { settings, clock, dial, names, home, census, stalls: new Stalls(), log };
  const caller = new Caller(network, world.login);
  const requests = new Requests(network, caller, notify);
  const { session } = requests;
  const tools = { settings, clock, caller, requests, log };
  const locks = new Locks(tools);
  const [jobs, groups, keys] = [
    new Jobs(tools, locks),
    new Groups(tools, locks),
    new Keys(tools, locks),
  ];
  const waits = new Map<number, Stop>();
  const followers = new Map<number, { follower: Follower; stop: Stop }>();

  async function cancellable<T>(id: number, run: (signal: Stop) => Promise<T>): Promise<T> {
    const stop = new Stop();
    waits.set(id, stop);
    return run(stop).finally(() => waits.delete(id));
  }

  function cancel(id: number): void {
    (waits.get(id) ?? followers.get(id)?.stop)?.abort(new HoldfastError("the wait is cancelled"));
    followers.delete(id);
  }

  async function take(wish: Wish, signal: Stop): Promise<Grant | Required<Skip>> {
    if (wish.terms.once) return jobs.start(wish, signal);
    const ticket = await locks.take(wish, clock.now() + wish.waitMs, signal);
    void groups.watch(ticket);
    return locks.handOver(ticket);
  }

  return {
    async connect() {
      const endAt = () => clock.now() + settings.timeoutMs;
      if (!(await isDoneBy(clock, endAt(), census.find()))) throw caller.timeoutError();
      await session.attached(endAt()).catch((error) => {
        // A full store refuses a session, but serves reads and deletes.
        if (!(error instanceof Passing)) throw error;
      });
    },
    keep: async () => session.keep(),
    async configure(next) {
      const hasNewLogin = JSON.stringify(next.login) !== JSON.stringify(settings.login);
      const { endpoints, login, authorities, allowsPartialChains } = next;
      Object.assign(settings, { endpoints, login, authorities, allowsPartialChains });
      caller.lane.reconfigure();
      if (hasNewLogin) caller.setLogin(await world.load(settings));
      session.reconfigure();
    },
    findSuccess: (wish) => cancellable(wish.hold, (signal) => jobs.findSuccess(wish, signal)),
    acquire: (wish) => cancellable(wish.hold, (signal) => take(wish, signal)),
    join: (id, terms) => cancellable(id, (signal) => groups.join(id, terms, signal)),
    next(subscription) {
      const stop = new Stop();
      const known = followers.get(subscription.id);
      const follower = known?.follower ?? new Follower(tools, subscription, stop);
      if (!known) followers.set(subscription.id, { follower, stop });
      return follower.next();
    },
    cancel: async (id) => cancel(id),
    explain: async (hold) => locks.explain(hold),
    relax: (hold, claim) => locks.relax(hold, claim),
    record: (hold, outcome, offerMs) => jobs.record(hold, outcome, offerMs),
    async release(hold, parting) {
      const ticket = locks.find(hold);
      if (!ticket) return false;
      jobs.end(ticket);
      groups.unwatch(ticket);
      if (parting?.unused) await jobs.takeBack(ticket);
      return locks.release(ticket, parting?.lost);
    },
    released: (hold) => locks.released(hold),
    get: (key, hold) => keys.get(key, hold),
    put: (key, value, hold) => keys.put(key, value, hold),
    delete: (key, hold) => keys.delete(key, hold),
    deletePrefix: (prefix, force) => keys.deletePrefix(prefix, force),
    transact: (changes, expected, hold) => keys.transact(changes, expected, hold),
    list: (prefix) => keys.list(prefix),
    publish: (key, value) => keys.publish(key, value),
    proclaim: (value, hold) => keys.proclaim(value, hold),
    leader: (name) => keys.leader(name),
    queue: (name) => keys.queue(name),
    async beginClose(patienceMs) {
      for (const id of waits.keys()) cancel(id);
      caller.lane.restart();
      session.hurry();
      jobs.beginClose(patienceMs);
      keys.publisher.stop();
    },
    async close(patienceMs) {
      const endAt = clock.now() + Math.min(patienceMs, CLOSE_MS);
      await isDoneBy(clock, Math.min(clock.now() + FAILOVER_MS, endAt), keys.settled());
      const matters = requests.hasEntries || keys.publisher.hasKeys;
      const courtesyUntil = () => clock.now() + Math.min(COURTESY_MS, patienceMs);
      const closing = session.close(matters ? Math.max(endAt, courtesyUntil()) : courtesyUntil());
      const [isClosed] = await Promise.all([closing, keys.close(courtesyUntil())]);
      if (isClosed) await isDoneBy(clock, courtesyUntil(), locks.losses.idle);
      if (isClosed || !matters) return;
      const cause = session.timeoutError().message;
      throw new Unavailable(
        `a lock, a queue entry or a published key is left to its TTL: ${cause}`,
      );
    },
  };
}
