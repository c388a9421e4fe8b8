// Sends requests with the cluster's name and the login, and repeats them through outages.

import { deferred, pauseUntil } from "../clock.js";
import {
  LockLost,
  messageOf,
  OutcomeUnknown,
  PermissionDenied,
  Unauthenticated,
  Unavailable,
  Unsupported,
} from "../errors.js";
import { anyOf, Stop, unlessAborted } from "../stop.js";
import { Checker } from "./check.js";
import { Lane, type Link, linkOf, type Network } from "./lane.js";
import { type Credentials, Login } from "./login.js";
import { CHECK_MS, callPause, isDirect } from "./timing.js";
import type { Request, Response, Setback, Verdict } from "./wire.js";
import { CLUSTER, clusterOf, FOREIGN, judge, NEEDS_LEADER, NO_ROUTE, NotSent } from "./wire.js";

const PROBE: Request = {
  path: "/v3/kv/range",
  body: { key: "AA==", count_only: true },
  headers: NEEDS_LEADER,
};
/** A proxy may choose an old member again and again while others are upgraded. */
const LEAST_MISSES = 6;
/** More than this in unanswered requests may be what makes a call slow. */
const LARGE_BYTES = 64 << 10;
/** Copies then begin only when the patience has grown to this. */
const LARGE_PATIENCE_MS = 4_000;

export interface Call {
  /** Builds the request for each attempt. */
  request(): Request | Promise<Request>;
  endAt: number;
  /** The call rejects with its reason. */
  signal?: Stop;
  /** The cluster of the hold that it concerns. Another one could have given out the same token. */
  cluster?: string;
  /** A write without a number is repeated only if it was certainly not processed. */
  isUnrepeatable?: boolean;
  /** An attempt may have been processed, and its answer will not be read. */
  onDoubt?(): void;
  onVerdict?(verdict: Verdict): void;
}

export type Answer = Response & { link: Link };

export class Caller {
  /** For all requests but those of the session. */
  readonly lane: Lane;
  readonly checker: Checker;
  login?: Login;
  readonly #network: Network;
  /** The check of a link, and how many calls wait for it. */
  readonly #checks = new Map<Link, { stop: Stop; done: Promise<void>; calls: number }>();
  /** How often a stream had no route. One success shows that a member has those, and ends the count. */
  #misses = 0;

  constructor(network: Network, credentials?: Credentials) {
    this.#network = network;
    this.lane = new Lane(network, "calls");
    this.checker = new Checker(network, this.probe);
    this.setLogin(credentials);
  }

  /** The same user keeps its `Login`, so that its session gets the new password. */
  setLogin(credentials?: Credentials): void {
    if (credentials && credentials.user === this.login?.credentials.user) {
      // The old password keeps working until the cluster has the new one.
      if (this.login.password !== undefined)
        credentials.passwords.noteAccepted(this.login.password);
      this.login.credentials = credentials;
    } else this.login = credentials && new Login(credentials, this.#network.clock, this.exchange);
  }

  /** Returns the first answer of a member, or throws its refusal. */
  async call(call: Call): Promise<Answer> {
    const { clock, home, settings } = this.#network;
    const [over, forget] = anyOf(call.signal);
    const cancelTimer = clock.at(call.endAt, () => over.abort(this.timeoutError()));
    const began = clock.now();
    // A call must not run out of time in a backoff that other calls have caused.
    this.lane.endPauseBy(began + settings.timeoutMs / 2);
    const patience = { checkMs: CHECK_MS };
    try {
      for (let attempts = 1; ; attempts++) {
        const link = await this.lane.link(over);
        if (call.cluster && call.cluster !== home.name) {
          throw new LockLost("the lock is lost, because the cluster has been replaced");
        }
        const request = await call.request();
        const sentAt = clock.now();
        const verdict = await this.#attempt(link, request, call, patience, over);
        call.onVerdict?.(verdict);
        if (verdict.kind === "answer") return { ...verdict, link };
        if (verdict.kind === "refusal") throw verdict.error;
        if (verdict.mayBeProcessed) call.onDoubt?.();
        if (verdict.mayBeProcessed && call.isUnrepeatable) {
          throw new OutcomeUnknown(`the write may have taken effect: ${verdict.text}`);
        }
        // The lane backs off only while all its calls fail, and members may refuse just this one.
        const retryAt = sentAt + callPause(sentAt - began);
        if (attempts >= settings.endpoints.length && retryAt > clock.now()) {
          await pauseUntil(clock, retryAt, over);
        }
      }
    } finally {
      cancelTimer();
      forget();
    }
  }

  /** Makes one attempt, after a login if that is needed. It never rejects. */
  async send(link: Link, request: Request, signal: Stop): Promise<Verdict> {
    const { login } = this;
    for (let isRepetition = false; ; isRepetition = true) {
      if (login && login.token === undefined) {
        const late: Verdict = { kind: "failure", text: "the login is unanswered" };
        const setback = await unlessAborted(login.logIn(link), signal).catch(() => late);
        if (setback) return setback;
      }
      const verdict = await this.sendAs(login, login?.token, link, request, signal);
      if (verdict.reason !== "UNAUTHENTICATED" || !login || isRepetition) return verdict;
    }
  }

  /** Makes one attempt with `token`. */
  async sendAs(
    login: Login | undefined,
    token: string | undefined,
    link: Link,
    request: Request,
    signal: Stop,
  ): Promise<Verdict> {
    const headers = { ...request.headers, ...NEEDS_LEADER, ...(token && { authorization: token }) };
    const verdict = await this.exchange(link, { ...request, headers }, signal);
    if (request.isStream && verdict.kind === "answer") this.#misses = -Infinity;
    const mostMisses = Math.max(LEAST_MISSES, 2 * this.#network.settings.endpoints.length);
    if (request.isStream && verdict.reason === NO_ROUTE && ++this.#misses >= mostMisses) {
      const text = `this library needs members of 0.10.0 or later, but ${link.endpoint} lacks`;
      return { kind: "refusal", error: new Unsupported(`${text} the route ${request.path}`) };
    }
    return verdict.kind === "answer" ? verdict : this.judgeLogin(login, token, verdict);
  }

  /** A refused token needs only a new login. */
  judgeLogin(login: Login | undefined, token: string | undefined, verdict: Setback): Setback {
    if (verdict.kind !== "refusal" || verdict.reason !== "UNAUTHENTICATED") return verdict;
    login?.forget(token);
    if (login) return { kind: "failure", text: verdict.error.message, reason: verdict.reason };
    const text = "the cluster requires authentication: set user and password, or ETCDCTL_USER";
    return { ...verdict, error: new Unauthenticated(text) };
  }

  /** Makes one attempt without a login. It never rejects. */
  exchange = async (
    { endpoint, connection }: Link,
    request: Request,
    signal: Stop,
  ): Promise<Verdict> => {
    const { home } = this.#network;
    const named = { ...request, headers: { [CLUSTER]: home.name, ...request.headers } };
    try {
      let response = await connection.send(named, signal);
      // A proxy may choose a member for each request, and a foreign one for every second.
      if (clusterOf(response)) response = await connection.send(named, signal);
      const other = clusterOf(response);
      return other
        ? { kind: "failure", text: home.noteForeign(endpoint, other), reason: FOREIGN }
        : judge(response);
    } catch (error) {
      const mayBeProcessed = !(error instanceof NotSent);
      return { kind: "failure", text: messageOf(error), mayBeProcessed };
    }
  };

  /** A member checks the login and the rights of a read only after it has reached a quorum. */
  probe = async (link: Link, signal: Stop): Promise<boolean> => {
    const verdict = await this.exchange(link, PROBE, signal);
    if (verdict.kind !== "refusal") return verdict.kind === "answer";
    return verdict.error instanceof Unauthenticated || verdict.error instanceof PermissionDenied;
  };

  timeoutError(trouble = this.lane.trouble): Unavailable {
    return new Unavailable(`no member has responded in time${trouble ? `: ${trouble}` : ""}`);
  }

  /** Each check through which a call has waited doubles its `patience`. */
  async #attempt(
    link: Link,
    request: Request,
    call: Call,
    patience: { checkMs: number },
    over: Stop,
  ): Promise<Verdict> {
    const { clock, settings } = this.#network;
    const [stop, forget] = anyOf(over, call.isUnrepeatable ? undefined : link.stalled);
    const first = deferred<Verdict>();
    let [isAnswered, since, cancelTimer] = [false, clock.now(), () => {}];
    const send = async () => {
      const verdict = await this.send(link, request, stop);
      if (isAnswered && verdict.kind === "answer") verdict.lines?.close();
      isAnswered = true;
      first.resolve(verdict);
    };
    const watch = async () => {
      // Through a proxy, other answers may come from other members.
      const isProxied = !isDirect(settings.endpoints);
      const lateAt = Math.max(since, isProxied ? 0 : link.heardAt) + patience.checkMs;
      if (clock.now() < lateAt) {
        cancelTimer = clock.at(lateAt, watch);
        return;
      }
      await this.#check(link, stop);
      patience.checkMs *= 2;
      if (stop.aborted || link.stalled.aborted) return;
      // A proxy may have given this call to a member that hangs, and the probe to another one.
      const isLarge = (link.connection.unansweredBytes ?? 0) > LARGE_BYTES;
      if (
        isProxied &&
        !call.isUnrepeatable &&
        (!isLarge || patience.checkMs >= LARGE_PATIENCE_MS)
      ) {
        call.onDoubt?.();
        void send();
      }
      since = clock.now();
      void watch();
    };
    void watch();
    void send();
    const verdict = await first.promise;
    if (verdict.kind !== "failure") this.lane.noteService(link);
    else if (!stop.aborted) this.lane.noteFailure(link, verdict);
    cancelTimer();
    forget();
    stop.abort();
    return verdict;
  }

  /** A probe must not wait behind large requests. */
  #probeOwn = async (own: Link, signal: Stop): Promise<boolean> => {
    const { address, unansweredBytes = 0 } = own.connection;
    if (unansweredBytes <= LARGE_BYTES) return this.probe(own, signal);
    const connection = this.#network.dial(own.endpoint, address);
    return this.probe(linkOf(own.endpoint, connection), signal).finally(() => connection.retire());
  };

  /** Joins the check of `link`, which ends when no call waits for it. */
  async #check(link: Link, signal: Stop): Promise<void> {
    // A connection that the lane has left takes no probe.
    if (!link.connection.isOpen) return this.lane.leave(link);
    let check = this.#checks.get(link);
    if (!check) {
      const stop = new Stop();
      const { receivedBytes } = link.connection;
      const isAlive = () => link.connection.receivedBytes !== receivedBytes;
      check = {
        stop,
        done: this.checker.check(this.lane, link, stop, { probe: this.#probeOwn, isAlive }),
        calls: 0,
      };
      this.#checks.set(link, check);
    }
    check.calls++;
    // The call has its own verdict when its signal aborts.
    await Promise.allSettled([unlessAborted(check.done, signal)]);
    if (--check.calls > 0) return;
    check.stop.abort();
    this.#checks.delete(link);
  }
}
