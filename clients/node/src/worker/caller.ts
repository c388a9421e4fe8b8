// Sends requests with the cluster's name and the login, and repeats them through outages.

import { type Clock, pauseUntil } from "../clock.js";
import { LockLost, messageOf, OutcomeUnknown, Unauthenticated, Unavailable } from "../errors.js";
import { onAbort, Stop } from "../stop.js";
import type { Home } from "./home.js";
import { Lane, type Link, type Network } from "./lane.js";
import type { Passwords } from "./passwords.js";
import { callPatience, callPause } from "./timing.js";
import type { Request, Response, Verdict } from "./wire.js";
import { CLUSTER, clusterOf, judge, NotSent } from "./wire.js";

export interface Login {
  user: string;
  passwords: Passwords;
}

export interface Call {
  /** Builds the request for each attempt. `waitMs` is how long the member may keep it. */
  request(): Request & { waitMs?: number };
  endAt: number;
  /** The call rejects with its reason. */
  signal?: Stop;
  /** The cluster of the hold that it concerns. Another one could have given out the same token. */
  cluster?: string;
  /** A write is repeated only if it was certainly not processed. */
  isWrite?: boolean;
}

/** `cluster` is the one that has answered. */
export type Answer = Response & { sentAt: number; cluster: string };

export class Caller {
  /** For all requests but renewals. */
  readonly lane: Lane;
  readonly #clock: Clock;
  readonly #home: Home;
  readonly #settings: Network["settings"];

  constructor(
    network: Network,
    private readonly login?: Login,
  ) {
    this.lane = new Lane(network, "calls");
    this.#clock = network.clock;
    this.#home = network.home;
    this.#settings = network.settings;
  }

  /** Returns the first answer of a member, or throws its refusal. */
  async call(call: Call): Promise<Answer> {
    const over = new Stop();
    const forget = onAbort(call.signal, () => over.abort(call.signal?.reason));
    const cancelTimer = this.#clock.at(call.endAt, () => over.abort(this.#timeoutError()));
    const { endpoints, timeoutMs } = this.#settings;
    const began = this.#clock.now();
    // A call must not run out of time in a backoff that other calls have caused.
    this.lane.endPauseBy(began + timeoutMs / 2);
    try {
      for (let attempts = 1; ; attempts++) {
        const link = await this.lane.link(over);
        const sent = { sentAt: this.#clock.now(), cluster: this.#home.name };
        if (call.cluster && call.cluster !== sent.cluster) {
          throw new LockLost("the lock is lost, because the cluster has been replaced");
        }
        const verdict = await this.#attempt(link, call, over);
        if (verdict.kind === "answer") return { ...verdict, ...sent };
        if (verdict.kind === "refusal") throw verdict.error;
        if (call.isWrite && verdict.mayBeProcessed) {
          throw new OutcomeUnknown(`the write may have taken effect: ${verdict.text}`);
        }
        // The lane backs off only while all its calls fail, and members may refuse just this one.
        const retryAt = sent.sentAt + callPause(sent.sentAt - began);
        if (attempts >= endpoints.length && retryAt > this.#clock.now()) {
          await pauseUntil(this.#clock, retryAt, over);
        }
      }
    } finally {
      cancelTimer();
      forget();
    }
  }

  /** Makes one attempt, and never rejects. */
  async send(link: Link, request: Request, signal: Stop): Promise<Verdict> {
    const named = { ...request, headers: { [CLUSTER]: this.#home.name, ...request.headers } };
    try {
      if (!this.login) return await this.#exchange(link, named, signal);
      return await this.#exchangeAs(this.login, link, named, signal);
    } catch (error) {
      const mayBeProcessed = !(error instanceof NotSent);
      return { kind: "failure", text: messageOf(error), mayBeProcessed };
    }
  }

  async #attempt(link: Link, call: Call, over: Stop): Promise<Verdict> {
    const clock = this.#clock;
    const request = call.request();
    const dueAt = clock.now() + (request.waitMs ?? 0);
    const stop = new Stop();
    const forget = onAbort(over, () => stop.abort(over.reason));
    let cancelTimer = () => {};
    // Other answers on the link can raise the patience meanwhile.
    const watch = () => {
      const patience = callPatience(this.#settings.ttlMs, link.tookMs);
      if (clock.now() < dueAt + patience) {
        cancelTimer = clock.at(dueAt + patience, watch);
        return;
      }
      this.lane.noteFailure(link, { kind: "failure", text: "it does not respond" }, patience);
      if (!call.isWrite) stop.abort();
    };
    watch();
    const verdict = await this.send(link, request, stop);
    cancelTimer();
    forget();
    if (verdict.kind !== "failure") this.lane.noteService(link, Math.max(clock.now() - dueAt, 0));
    else if (!stop.aborted) this.lane.noteFailure(link, verdict);
    return verdict;
  }

  async #exchangeAs(
    { user, passwords }: Login,
    link: Link,
    request: Request,
    signal: Stop,
  ): Promise<Verdict> {
    let error = new Unauthenticated();
    for (const password of passwords.candidates(this.#clock.now())) {
      const authorization = `Basic ${Buffer.from(`${user}:${password}`).toString("base64")}`;
      const headers = { ...request.headers, authorization };
      const verdict = await this.#exchange(link, { ...request, headers }, signal);
      if (verdict.kind === "answer") passwords.noteAccepted(password);
      if (verdict.kind !== "refusal" || !(verdict.error instanceof Unauthenticated)) return verdict;
      passwords.noteRefused(password, this.#clock.now());
      error = verdict.error;
    }
    // A member's text advises a token, which this client cannot send. The user is not shown, because
    // it may be a password in the wrong place.
    if (error.message.includes("the password is wrong")) {
      const file = this.#settings.login?.file;
      const source = file ? ` in ${file.label}` : "";
      error = new Unauthenticated(`the cluster refuses the user or its password${source}`);
    }
    const mayRecover = passwords.mayRecover(this.#clock.now());
    return mayRecover ? { kind: "failure", text: error.message } : { kind: "refusal", error };
  }

  async #exchange(link: Link, request: Request, signal: Stop): Promise<Verdict> {
    let response = await link.connection.send(request, signal);
    // A proxy may choose a member for each request, and a foreign one for every second.
    if (clusterOf(response)) response = await link.connection.send(request, signal);
    const other = clusterOf(response);
    if (!other) return judge(request, response);
    return { kind: "failure", text: this.#home.noteForeign(link.endpoint, other) };
  }

  #timeoutError(): Error {
    const { failure } = this.lane;
    return new Unavailable(`no member has responded in time${failure ? `: ${failure.text}` : ""}`);
  }
}
