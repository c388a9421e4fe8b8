// Keeps one member for a kind of requests, and searches for another one when that fails.
//
// All requests of a lane share one search, so an outage costs the members the same few connections
// however many locks a process has. An attempt asks an address for its cluster. Attempts are hedged,
// the first that names the client's cluster wins, and a round of failures is followed by a backoff.

import { type Clock, type Deferred, deferred } from "../clock.js";
import { messageOf } from "../errors.js";
import type { Log } from "../messages.js";
import type { Settings } from "../settings.js";
import { Stop, unlessAborted } from "../stop.js";
import type { Failback } from "./failback.js";
import type { Home } from "./home.js";
import {
  ATTEMPT_MS,
  backoff,
  hedgingDelay,
  LEAST_DIRECT_ADDRESSES,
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
const LEAST_OUTAGE_MS = 5_000;

/** A connection that has reached the client's cluster. */
export interface Link {
  readonly endpoint: string;
  readonly connection: Connection;
  /** How long its latest answer took. The patience with its requests follows this. */
  tookMs: number;
}

export interface Network {
  settings: Pick<Settings, "endpoints" | "isListed" | "ttlMs" | "timeoutMs" | "login">;
  clock: Clock;
  dial: Dial;
  names: Names;
  home: Home;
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
  readonly #isDirect: boolean;
  /** The addresses in the order in which they are tried next. */
  readonly #turns: string[];
  /** Connections that have only refused a request. Each address has at most one. */
  readonly #kept = new Map<string, Connection>();
  readonly #attempts = new Set<Attempt>();
  readonly #waiters = new Set<Deferred<Link>>();
  #present?: Link;
  #tookMs = 0;
  #searchBegan?: number;
  #attemptsInSearch = 0;
  #isDisconnected = false;
  #failuresInRound = 0;
  #attemptDue = 0;
  #cancelTimer = () => {};

  /**
   * `purpose` names its requests in the log. `deadline` returns when the first hold that depends on
   * this lane ends. Without `failback`, it stays with a member for as long as that serves.
   */
  constructor(
    network: Network,
    private readonly purpose: string,
    private readonly deadline = () => Infinity,
    private readonly failback?: Failback,
  ) {
    this.#network = network;
    this.#turns = [...network.settings.endpoints];
    this.#isDirect = this.#turns.length >= LEAST_DIRECT_ADDRESSES;
  }

  /** Returns the present member, after a search if there is none. */
  async link(signal?: Stop): Promise<Link> {
    signal?.throwIfAborted();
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

  noteService(link: Link, tookMs: number): void {
    link.tookMs = tookMs;
    this.#network.home.noteService();
    if (link !== this.#present) return;
    if (this.#isDisconnected) {
      this.#isDisconnected = false;
      this.#network.log("connected", `${link.endpoint} serves this client's ${this.purpose} again`);
    }
    this.failure = undefined;
    this.restart();
    void this.#failBack(link);
  }

  /** Leaves the member of `link`. If it was silent for `silentMs`, also the connection. */
  noteFailure(link: Link, failure: Failure, silentMs?: number): void {
    if (link !== this.#present) return;
    this.#present = undefined;
    this.#tookMs = silentMs ?? link.tookMs;
    if (this.#isDirect && silentMs === undefined) this.#kept.set(link.endpoint, link.connection);
    else link.connection.retire();
    this.#toBack(link.endpoint);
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

  hedgingDelay(): number {
    const now = this.#network.clock.now();
    return hedgingDelay(now - (this.#searchBegan ?? now), this.deadline() - now);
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
      this.#attemptDue = clock.now() + this.hedgingDelay();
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
    if (this.deadline() === Infinity) return [endpoint, Infinity];
    // Silent attempts last longer than a hold. They continue, because they may only be slow.
    const latest = [...this.#attempts].findLast((it) => it.endpoint === endpoint);
    return [endpoint, (latest?.beganAt ?? 0) + redialInterval(this.#network.settings.ttlMs)];
  }

  /** Requests on the present link continue to their end. */
  async #failBack(present: Link): Promise<void> {
    const preferred = await this.failback?.attempt(present);
    if (!preferred) return;
    this.#present?.connection.retire();
    this.#win(preferred);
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
    const { clock, dial } = this.#network;
    const attempt = { endpoint, beganAt: clock.now(), stop: new Stop() };
    this.#attempts.add(attempt);
    const kept = this.#kept.get(endpoint);
    this.#kept.delete(endpoint);
    if (!kept?.isOpen) kept?.retire();
    const connection = kept?.isOpen ? kept : dial(endpoint);
    const abandon = () => attempt.stop.abort(new Error("it does not respond"));
    const cancelTimer = clock.at(clock.now() + ATTEMPT_MS, abandon);
    const failure = await this.#question(attempt, connection);
    cancelTimer();
    const hasLostRace = !this.#attempts.delete(attempt);
    if (failure || hasLostRace) connection.retire();
    if (hasLostRace) return;
    if (failure) this.#fail(endpoint, failure);
    else this.#win({ endpoint, connection, tookMs: this.#tookMs });
  }

  async #question(attempt: Attempt, connection: Connection): Promise<Failure | undefined> {
    const { clock, home } = this.#network;
    let name: string | undefined;
    let failure: Failure;
    try {
      const response = await connection.send(QUESTION, attempt.stop);
      name = clusterOf(response);
      failure = { kind: "failure", text: `it names no cluster: HTTP ${response.status}` };
    } catch (error) {
      failure = { kind: "failure", text: messageOf(error) };
    }
    home.noteAnswer(attempt.endpoint, name, clock.now());
    if (name === home.name) return undefined;
    return name ? { kind: "failure", text: home.noteForeign(attempt.endpoint, name) } : failure;
  }

  #win(link: Link): void {
    for (const loser of this.#attempts) loser.stop.abort();
    this.#attempts.clear();
    this.#present = link;
    this.failback?.noteMove();
    this.#kept.get(link.endpoint)?.retire();
    this.#kept.delete(link.endpoint);
    this.#attemptDue = 0;
    this.#cancelTimer();
    // If the member closes an idle connection, it is tried first again.
    this.#turns.unshift(...this.#turns.splice(this.#turns.indexOf(link.endpoint), 1));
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
      const pauseMs = backoff(now - this.#searchBegan, this.deadline() - now, settings.ttlMs);
      this.#attemptDue += Math.min(pauseMs, home.maxPauseMs);
    }
    this.#advance();
  }

  #toBack(endpoint: string): void {
    this.#turns.push(...this.#turns.splice(this.#turns.indexOf(endpoint), 1));
  }
}
