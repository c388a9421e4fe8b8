// Keeps one member for a kind of requests, and searches for another one when that fails.
//
// All requests of a lane share one search, so an outage costs the members the same few connections
// however many locks a process has. An attempt asks an address for its cluster, or attaches the session.
// Attempts are hedged, the first success wins, and a round of failures is followed by a backoff.

import { type Clock, type Deferred, deferred } from "../clock.js";
import { messageOf } from "../errors.js";
import type { Log } from "../messages.js";
import type { Settings } from "../settings.js";
import { Stop, unlessAborted } from "../stop.js";
import type { Census } from "./census.js";
import type { Home } from "./home.js";
import type { Stalls } from "./stalls.js";
import {
  ATTEMPT_MS,
  backoff,
  CHECK_MS,
  hedgingDelay,
  isDirect,
  MAX_HEDGED,
  redialInterval,
} from "./timing.js";
import {
  type Connection,
  clusterOf,
  type Dial,
  type Failure,
  type Names,
  QUESTION,
} from "./wire.js";

const FORGET_MS = 10_000;
/** A failover or an election usually takes less, and needs no warning. */
export const LEAST_OUTAGE_MS = 5_000;

/** A connection that has reached the client's cluster. */
export interface Link {
  readonly endpoint: string;
  readonly connection: Connection;
  /** When it has last received a response. */
  heardAt: number;
  /** Aborts when its member has stalled, so that its requests move to another one. */
  readonly stalled: Stop;
}

export function linkOf(endpoint: string, connection: Connection): Link {
  return { endpoint, connection, heardAt: 0, stalled: new Stop() };
}

/** What depends on a lane. */
export interface Needs {
  /** When the first hold ends. */
  deadline(): number;
  hasCallers(): boolean;
  /** Replaces the question as the attempt of a search. It never rejects. */
  attempt?(link: Link, signal: Stop): Promise<Failure | undefined>;
  onFailure?(): void;
}

export interface Network {
  settings: Settings;
  clock: Clock;
  dial: Dial;
  names: Names;
  home: Home;
  census: Census;
  stalls: Stalls;
  log: Log;
}

interface Attempt {
  endpoint: string;
  beganAt: number;
  stop: Stop;
}

export class Lane {
  /** The latest failure since a request was served. */
  failure?: Failure;
  readonly #network: Network;
  /** The addresses in the order in which they are tried next. */
  #turns: string[];
  /** The connection for the next attempt at its address, such as one that has only lacked a leader. */
  #kept?: Link;
  /** These have named the client's cluster. */
  readonly #verified = new WeakSet<Connection>();
  readonly #attempts = new Set<Attempt>();
  readonly #waiters = new Set<Deferred<Link>>();
  #present?: Link;
  #searchBegan?: number;
  #attemptsInSearch = 0;
  #isDisconnected = false;
  #failuresInRound = 0;
  #attemptDue = 0;
  #cancelTimer = () => {};

  /** `purpose` names its requests in the log. */
  constructor(
    network: Network,
    private readonly purpose: string,
    private readonly needs: Needs = { deadline: () => Infinity, hasCallers: () => true },
  ) {
    this.#network = network;
    this.#turns = [...network.settings.endpoints];
    network.stalls.listeners.add((endpoint, refuge) => {
      if (this.#present?.endpoint === endpoint) this.leave(this.#present, refuge);
    });
  }

  get #isDirect(): boolean {
    return isDirect(this.#turns);
  }

  /** Why no member serves, if one has failed. */
  get trouble(): string | undefined {
    return this.#network.census.trouble ?? this.failure?.text;
  }

  /** Takes the endpoints of the settings for all later connections. */
  reconfigure(): void {
    this.#turns = [...this.#network.settings.endpoints];
    this.#keep(undefined);
    this.restart();
  }

  isPresent(link: Link): boolean {
    return link === this.#present;
  }

  /** Lets the next search begin at `endpoint`. */
  prefer(endpoint: string): void {
    const index = this.#turns.indexOf(endpoint);
    if (index > 0) this.#turns.unshift(...this.#turns.splice(index, 1));
  }

  /** Moves all requests away from a member that has stalled, to `refuge` if that is known. */
  leave(link: Link, refuge?: string): void {
    if (link === this.#present && refuge) this.prefer(refuge);
    this.noteFailure(link, { kind: "failure", text: "it does not respond" }, { isSilent: true });
    link.stalled.abort();
  }

  /** Continues at `link`. Requests on the former one continue to their end. */
  adopt(link: Link): void {
    if (link === this.#present) return;
    this.#present?.connection.retire();
    this.#win(link);
  }

  /** Lets the next attempt of the search use `link`, at once. */
  tryNext(link: Link): void {
    this.#keep(link);
    this.prefer(link.endpoint);
    this.endPauseBy(0);
  }

  /** Lets a new search begin at the present member. */
  reopen(): void {
    const present = this.#present;
    this.#present = undefined;
    if (present) this.tryNext(present);
  }

  /** Ends all attempts. */
  giveUp(): void {
    for (const attempt of this.#attempts) attempt.stop.abort();
    // No hedging delay is left to wait for.
    if (this.#attempts.size > 0) this.#attemptDue = this.#network.clock.now();
    this.#attempts.clear();
    this.#waiters.clear();
  }

  /** Asks for the cluster of `link`, unless that is known. */
  async verify(link: Link, signal: Stop): Promise<Failure | undefined> {
    return this.#verified.has(link.connection) ? undefined : this.#question(link, signal);
  }

  /** A member has named another cluster. Only answers to the question are evidence of a replacement. */
  inquire(link: Link): void {
    const { clock, home } = this.#network;
    const stop = new Stop();
    const cancelTimer = clock.at(clock.now() + ATTEMPT_MS, () => stop.abort());
    void this.#question(link, stop).then(() => {
      cancelTimer();
      // The evidence must grow even while an attempt waits at a member of the old cluster.
      this.endPauseBy(clock.now() + home.maxPauseMs);
    });
  }

  /** Returns the present member, after a search if there is none. */
  async link(signal?: Stop): Promise<Link> {
    signal?.throwIfAborted();
    if (!this.#network.home.name) await this.#network.census.find(signal);
    if (this.#present?.connection.isOpen) return this.#present;
    this.#present?.connection.retire();
    this.#present = undefined;
    const isIdle = this.#waiters.size + this.#attempts.size === 0;
    // The failures of a search that was given up say nothing about the members any longer.
    if (isIdle && this.#network.clock.now() > this.#attemptDue + FORGET_MS) this.restart();
    const waiter = deferred<Link>();
    this.#waiters.add(waiter);
    this.#advance();
    return unlessAborted(waiter.promise, signal).finally(() => this.#waiters.delete(waiter));
  }

  /** Until a link `isStable`, its failure continues the backoff of the search that has found it. */
  noteService(link: Link, { isStable = true } = {}): void {
    link.heardAt = this.#network.clock.now();
    this.#network.home.noteService();
    if (link !== this.#present) return;
    if (this.#isDisconnected) {
      this.#isDisconnected = false;
      this.#network.log("connected", `${link.endpoint} serves this client's ${this.purpose} again`);
    }
    if (!isStable) return;
    this.failure = undefined;
    this.restart();
  }

  /** Leaves the member of `link`. If it was silent, also the connection. */
  noteFailure(link: Link, failure: Failure, { isSilent = false } = {}): void {
    if (link !== this.#present) return;
    const { clock, stalls } = this.#network;
    this.#present = undefined;
    this.#dispose(link, !isSilent);
    // Later failures keep the order, so that an avoided member gets its turn.
    const avoided = this.failure
      ? []
      : this.#turns.filter((it) => stalls.isAvoided(it, clock.now()));
    for (const endpoint of [...avoided, link.endpoint]) this.#toBack(endpoint);
    this.#fail(link.endpoint, failure);
  }

  /** Forgets the failures so far, and so ends a backoff. */
  restart(): void {
    this.#searchBegan = undefined;
    this.#attemptsInSearch = 0;
    this.#failuresInRound = 0;
    this.#attemptDue = 0;
    this.#advance();
  }

  /** Lets the next attempt begin by `time`, without forgetting the failures. */
  endPauseBy(time: number): void {
    if (time >= this.#attemptDue) return;
    this.#attemptDue = time;
    this.#advance();
  }

  /**
   * A caller must not wait for a member that hangs. So a mere question is soon asked of the next one,
   * and so is anything behind a proxy that has just led to such a member.
   */
  #hedgingDelay(): number {
    const { clock, stalls } = this.#network;
    const now = clock.now();
    const usualMs = hedgingDelay(now - (this.#searchBegan ?? now), this.needs.deadline() - now);
    const mayHurry = this.#isDirect ? !this.needs.attempt : stalls.isRecent(now);
    return mayHurry && this.needs.hasCallers() ? Math.min(usualMs, CHECK_MS) : usualMs;
  }

  #advance(): void {
    const { clock, home } = this.#network;
    this.#cancelTimer();
    if (this.#present || this.#waiters.size === 0) return;
    this.#reportOutage();
    const [endpoint, freeAt] = this.#nextTurn();
    if (freeAt === Infinity) return;
    if (clock.now() >= Math.max(this.#attemptDue, freeAt)) {
      for (const silent of this.#attempts) home.noteAnswer(silent.endpoint, undefined, clock.now());
      this.#searchBegan ??= clock.now();
      this.#attemptDue = clock.now() + Math.min(this.#hedgingDelay(), home.maxPauseMs);
      this.#toBack(endpoint);
      this.#attemptsInSearch++;
      void this.#attempt(endpoint);
    }
    this.#cancelTimer = clock.at(Math.max(this.#attemptDue, freeAt), () => this.#advance());
  }

  /** The address of the next attempt, and when it has room for that. */
  #nextTurn(): [endpoint: string, freeAt: number] {
    const [free] = this.#available();
    if (free !== undefined) return [free, 0];
    const endpoint = this.#turns[0] as string;
    if (this.needs.deadline() === Infinity) return [endpoint, Infinity];
    // Silent attempts last longer than a hold. They continue, because they may only be slow.
    const latest = [...this.#attempts].findLast((it) => it.endpoint === endpoint);
    return [endpoint, (latest?.beganAt ?? 0) + redialInterval(this.#network.settings.ttlMs)];
  }

  /** A wait without a limit has no error that could show an outage. */
  #reportOutage(): void {
    const { clock, log } = this.#network;
    const isLong = clock.now() >= (this.#searchBegan ?? Infinity) + LEAST_OUTAGE_MS;
    if (this.#isDisconnected || !isLong || this.#attemptsInSearch < this.#turns.length) return;
    this.#isDisconnected = true;
    const text = `no member serves this client's ${this.purpose}, and it keeps trying`;
    log("disconnected", `${text}: ${this.failure?.text ?? "no answer"}`);
  }

  /** The addresses at which a further attempt may begin. */
  #available(): string[] {
    if (!this.#isDirect) return this.#attempts.size < MAX_HEDGED ? this.#turns : [];
    const busy = [...this.#attempts].map((it) => it.endpoint);
    return this.#turns.filter((it) => !busy.includes(it));
  }

  async #attempt(endpoint: string): Promise<void> {
    const { clock } = this.#network;
    const attempt = { endpoint, beganAt: clock.now(), stop: new Stop() };
    this.#attempts.add(attempt);
    const link = linkOf(endpoint, this.#connect(endpoint));
    const abandon = () => attempt.stop.abort(new Error("it does not respond"));
    const cancelTimer = clock.at(clock.now() + ATTEMPT_MS, abandon);
    const failure = await (this.needs.attempt?.(link, attempt.stop) ??
      this.#question(link, attempt.stop));
    cancelTimer();
    const hasLostRace = !this.#attempts.delete(attempt);
    if (failure || hasLostRace)
      this.#dispose(link, !hasLostRace && failure?.reason === "NO_LEADER");
    if (hasLostRace) return;
    if (!failure) this.#win(link);
    else if (failure.isReplaced) this.#advance();
    else this.#fail(endpoint, failure);
  }

  #connect(endpoint: string): Connection {
    const { census, dial } = this.#network;
    if (this.#kept?.endpoint === endpoint) {
      const { connection } = this.#kept;
      this.#kept = undefined;
      if (connection.isOpen) return connection;
      connection.retire();
    }
    const spare = census.takeSpare(endpoint);
    if (spare) this.#verified.add(spare);
    return spare ?? dial(endpoint);
  }

  /** Through a proxy, a new connection may reach a better member. */
  #dispose(link: Link, isUsable: boolean): void {
    if (isUsable && this.#isDirect && !this.#kept?.connection.isOpen) this.#keep(link);
    else link.connection.retire();
  }

  #keep(link: Link | undefined): void {
    this.#kept?.connection.retire();
    this.#kept = link;
  }

  async #question({ endpoint, connection }: Link, signal: Stop): Promise<Failure | undefined> {
    const { clock, home } = this.#network;
    let name: string | undefined;
    let failure: Failure;
    try {
      const response = await connection.send(QUESTION, signal);
      name = clusterOf(response);
      failure = { kind: "failure", text: `it names no cluster: HTTP ${response.status}` };
    } catch (error) {
      failure = { kind: "failure", text: messageOf(error) };
    }
    home.noteAnswer(endpoint, name, clock.now());
    if (name === home.name) {
      this.#verified.add(connection);
      return undefined;
    }
    return name ? { kind: "failure", text: home.noteForeign(endpoint, name) } : failure;
  }

  #win(link: Link): void {
    for (const loser of this.#attempts) loser.stop.abort();
    this.#attempts.clear();
    this.#present = link;
    if (this.#kept?.endpoint === link.endpoint) this.#keep(undefined);
    this.#attemptDue = 0;
    this.#cancelTimer();
    // If the member closes an idle connection, it is tried first again.
    this.prefer(link.endpoint);
    for (const waiter of this.#waiters) waiter.resolve(link);
    this.#waiters.clear();
  }

  #fail(endpoint: string, failure: Failure): void {
    const { clock, home, settings } = this.#network;
    const now = clock.now();
    this.failure = { ...failure, text: `${endpoint}: ${failure.text}` };
    this.#searchBegan ??= now;
    this.#attemptDue = now;
    if (++this.#failuresInRound >= this.#available().length) {
      this.#failuresInRound = 0;
      const pauseMs = backoff(now - this.#searchBegan, this.needs.deadline() - now, settings.ttlMs);
      this.#attemptDue += Math.min(pauseMs, home.maxPauseMs);
    }
    this.#advance();
    this.needs.onFailure?.();
  }

  #toBack(endpoint: string): void {
    // The application may have replaced the endpoints.
    const index = this.#turns.indexOf(endpoint);
    if (index >= 0) this.#turns.push(...this.#turns.splice(index, 1));
  }
}
