// The attempts with which a lane finds the next stream of a session.
//
// A late Attach continues, and the next one joins it at another member with the same epoch, so the
// cluster applies at most one. The first to receive a response wins. An Open cannot race, so a late one
// is replaced.

import { pauseUntil } from "../clock.js";
import { type HoldfastError, messageOf } from "../errors.js";
import type { SessionResponse } from "../proto.js";
import { anyOf, onAbort, type Stop, unlessAborted } from "../stop.js";
import type { Caller } from "./caller.js";
import { Channel } from "./channel.js";
import { Lane, type Link, type Needs, type Network } from "./lane.js";
import type { Login } from "./login.js";
import { CHECK_MS, isDirect, timed } from "./timing.js";
import { type Failure, FOREIGN, type Request, type Setback, textOf } from "./wire.js";

/** The client asks for this, and the member raises it to its default. */
const LEAST_DEFAULT_TTL_SECONDS = 10;
/** For this part of the TTL, an Attach waits for a new token before it uses the old one. */
const LOGIN_WAIT = 1 / 20;
/** After one racer was superseded, the answer to another has this long to arrive. */
const WINNER_MS = 2_000;

/** A token, and the password from which it came. */
interface Pass {
  token?: string;
  password?: string;
}

export interface Winner {
  channel: Channel;
  responses: SessionResponse[];
  /** When the first attempt with its epoch was sent. The lease is renewed from then. */
  sentAt: number;
  pass: Pass;
}

export interface Host extends Omit<Needs, "attempt"> {
  /** An attempt is about to be sent, which ends the present stream. */
  onSending(): void;
  /** With `keepsSession`, the refusal concerns only the requests that are yet to enter. */
  onRefusal(error: HoldfastError, keepsSession: boolean): void;
  onEnded(why: string): void;
}

export class Race {
  readonly lane: Lane;
  /** It is empty without a session. */
  lease = "";
  cluster = "";
  /** A session belongs to the user who has opened it, and remembers the token of its latest Attach. */
  login?: Login;
  accepted: Pass = {};
  /** That of an Open is 1. */
  #epoch = 1;
  #sentAt = 0;
  #isSuperseded = false;
  readonly #racers = new Set<Stop>();
  readonly #winners = new WeakMap<Link, Winner>();
  #newest?: Link;

  constructor(
    private readonly network: Network,
    private readonly caller: Caller,
    private readonly host: Host,
  ) {
    this.lane = new Lane(network, "session", {
      ...host,
      attempt: (link, stop) => this.#attempt(link, stop),
    });
  }

  /** Begins at the lane's member, if that has one. Returns nothing if `signal` aborts. */
  async run(signal: Stop): Promise<Winner | undefined> {
    const forget = onAbort(signal, () => this.lane.giveUp());
    try {
      this.lane.reopen();
      const winner = this.#winners.get(await this.lane.link(signal));
      if (signal.aborted) winner?.channel.over.abort();
      else if (winner) this.accepted = winner.pass;
      return signal.aborted ? undefined : winner;
    } catch (error) {
      // Only the census fails.
      if (!signal.aborted) this.host.onRefusal(error as HoldfastError, false);
    } finally {
      forget();
    }
  }

  async #attempt(link: Link, signal: Stop): Promise<Failure | undefined> {
    const [stop, forget] = anyOf(signal);
    void this.#check(link, stop);
    let result = await this.#enter(link, stop);
    // The member is healthy, and only the token was not.
    if ("kind" in result && result.kind === "failure" && result.reason === "UNAUTHENTICATED") {
      result = await this.#enter(link, stop);
    }
    const isGivenUp = stop.aborted;
    forget();
    stop.abort();
    if (isGivenUp && !("kind" in result)) result.channel.over.abort();
    if (isGivenUp)
      return { kind: "failure", text: "it does not respond", isReplaced: !signal.aborted };
    if ("kind" in result) return this.#judge(link, result);
    this.#winners.set(link, result);
  }

  #judge(link: Link, setback: Setback): Failure {
    const { clock, home } = this.network;
    if (setback.reason === FOREIGN) this.lane.inquire(link);
    else home.noteAnswer(link.endpoint, setback.reason ? home.name : undefined, clock.now());
    if (setback.kind === "refusal") this.host.onRefusal(setback.error, false);
    else if (setback.reason === "SESSION_ENDED") {
      this.lane.prefer(link.endpoint);
      this.host.onEnded(setback.text);
    } else if (setback.reason === "SUPERSEDED" && this.#racers.size > 0) {
      this.#isSuperseded = true;
      this.lane.endPauseBy(clock.now() + WINNER_MS);
      return { ...setback, isReplaced: true };
    }
    return { kind: "failure", text: textOf(setback), reason: setback.reason };
  }

  /** A caller must not wait for the hedging delay if the newest attempt is at a stalled member. */
  async #check(link: Link, stop: Stop): Promise<void> {
    const { clock, settings } = this.network;
    const { checker, probe } = this.caller;
    this.#newest = link;
    for (let patienceMs = CHECK_MS; isDirect(settings.endpoints); ) {
      await pauseUntil(clock, clock.now() + patienceMs, stop);
      if (stop.aborted || this.#newest !== link) return;
      if (!this.host.hasCallers()) continue;
      const refuge = await checker.examine(link, stop, { probe });
      patienceMs *= 2;
      if (!refuge) continue;
      this.lane.tryNext(refuge);
      checker.noteStall(link, refuge);
      return;
    }
  }

  async #enter(link: Link, stop: Stop): Promise<Winner | Setback> {
    const { clock, home } = this.network;
    if (!this.lease) [this.login, this.accepted] = [this.caller.login, {}];
    const pass = (await this.#reach(link, stop)) ?? (await this.#logIn(link, stop));
    if ("kind" in pass) return pass;
    if (stop.aborted) return { kind: "failure", text: messageOf(stop.reason) };
    this.host.onSending();
    if (!this.lease || this.#isSuperseded || this.#racers.size === 0) {
      for (const racer of this.#racers) racer.abort();
      this.#racers.clear();
      this.#epoch = this.lease ? this.#epoch + 1 : 1;
      [this.cluster, this.#sentAt, this.#isSuperseded] = [home.name, clock.now(), false];
    }
    this.#racers.add(stop);
    const result = await this.#listen(link, pass, stop);
    this.#racers.delete(stop);
    const isRefused = "kind" in result && result.reason === "UNAUTHENTICATED";
    if (isRefused && pass.token === this.accepted.token) this.accepted = {};
    return result;
  }

  /** An Attach names its cluster, so only an Open asks for that. */
  async #reach(link: Link, stop: Stop): Promise<Failure | undefined> {
    if (!this.lease) return this.lane.verify(link, stop);
    try {
      await unlessAborted(link.connection.ready(), stop);
    } catch (error) {
      return { kind: "failure", text: messageOf(error) };
    }
  }

  /** The session accepts its old token, so a login that is slow or refused costs no lock. */
  async #logIn(link: Link, signal: Stop): Promise<Pass | Setback> {
    const { clock, settings } = this.network;
    const { login, accepted } = this;
    if (!login) return {};
    if (login.token === undefined) {
      const waitMs = accepted.token ? LOGIN_WAIT * timed(settings.ttlMs) : Infinity;
      let setback: Setback = { kind: "failure", text: "the login is unanswered" };
      const [ended, forget] = anyOf(signal);
      // A foreign member must never receive the password.
      void this.lane.verify(link, signal).then(async (failure) => {
        setback = failure ?? (await login.logIn(link)) ?? setback;
        if (setback.kind === "refusal" && accepted.token) this.host.onRefusal(setback.error, true);
        ended.abort();
      });
      await pauseUntil(clock, clock.now() + waitMs, ended);
      forget();
      if (login.token === undefined) return accepted.token ? accepted : setback;
    }
    return { token: login.token, password: login.password };
  }

  async #listen(link: Link, pass: Pass, stop: Stop): Promise<Winner | Setback> {
    const sentAt = this.#sentAt;
    const verdict = await this.caller.sendAs(
      this.login,
      pass.token,
      link,
      this.#request(link),
      stop,
    );
    if (verdict.kind !== "answer") return verdict;
    if (!verdict.lines) return { kind: "failure", text: "the response is no stream" };
    const channel = new Channel(this.network, this.caller, link, verdict.lines);
    const forget = onAbort(stop, () => channel.over.abort());
    for (;;) {
      const responses = await channel.read();
      if (!Array.isArray(responses)) {
        channel.over.abort();
        return this.caller.judgeLogin(this.login, pass.token, responses);
      }
      if (!responses.some((it) => !it.move && Object.keys(it).length > 0)) continue;
      forget();
      return { channel, responses, sentAt, pass };
    }
  }

  #request({ endpoint }: Link): Request {
    const { names, settings } = this.network;
    const { endpoints, graceMs = 0, hasChosenTtl, owner, ttlMs } = settings;
    const leastSeconds = Math.max(LEAST_DEFAULT_TTL_SECONDS, Math.ceil((2 * graceMs) / 1000));
    const open = { owner, ttl_seconds: hasChosenTtl ? ttlMs / 1000 : leastSeconds };
    const body = this.lease ? { attach: { lease: this.lease, epoch: this.#epoch } } : { open };
    const canMove = endpoints.length > 1 || names.known(endpoint).length > 1;
    const headers = {
      "grpc-metadata-holdfast-heartbeat": "true",
      ...(!hasChosenTtl && { "grpc-metadata-holdfast-default-ttl": "1" }),
      ...(canMove && { "grpc-metadata-holdfast-can-move": "1" }),
    };
    return { path: "/holdfast.v1.Channels/Listen", body, headers, isStream: true };
  }
}
