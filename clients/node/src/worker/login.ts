// A user, and the token that all its calls share.

import { type Clock, deferred } from "../clock.js";
import { Unauthenticated } from "../errors.js";
import { Stop } from "../stop.js";
import type { Link } from "./lane.js";
import type { Passwords } from "./passwords.js";
import { MAX_HEDGED } from "./timing.js";
import {
  NO_AUTHENTICATION,
  type Request,
  type Setback,
  type Verdict,
  WRONG_PASSWORD,
} from "./wire.js";

/** A login waits behind those of a whole fleet, and a new one would go to the end of that queue. */
const LOGIN_MS = 120_000;

export interface Credentials {
  user: string;
  passwords: Passwords;
  /** Names the password's file in messages. */
  label?: string;
  /** Reads that file again. */
  refresh?(): Promise<void>;
}

type Exchange = (link: Link, request: Request, signal: Stop) => Promise<Verdict>;

export class Login {
  /** Absent before a login, and empty if the cluster needs none. */
  token?: string;
  /** The password of the latest login. */
  password?: string;
  /** The latest refusal of a password. */
  #refusal?: Setback;
  /** The unanswered login of each link, which outlasts its callers. */
  readonly #running = new Map<Link, { stop: Stop; result: Promise<Setback | undefined> }>();

  constructor(
    public credentials: Credentials,
    private readonly clock: Clock,
    private readonly exchange: Exchange,
  ) {}

  /** Returns nothing once there is a token, from any link. It never rejects. */
  logIn(link: Link): Promise<Setback | undefined> {
    return this.#share(link, (stop) => this.#logIn(link, stop));
  }

  /** Tries the new password of the file, if that is due. A failure leaves the token. */
  async tryNewPassword(find: () => Promise<Link | undefined>): Promise<void> {
    const untried = this.credentials.passwords.untried(this.clock.now());
    const link = untried.length > 0 && (await find());
    if (link) await this.#share(link, (stop) => this.#try(link, untried, stop));
  }

  /** The cluster has refused `token`. */
  forget(token: string | undefined): void {
    if (token === this.token) this.token = undefined;
  }

  #share(link: Link, run: (stop: Stop) => Promise<Setback | undefined>) {
    const running = this.#running.get(link);
    if (running) return running.result;
    // The newest makes room, so that the others keep their places in the member's queue.
    if (this.#running.size >= MAX_HEDGED) [...this.#running.values()].at(-1)?.stop.abort();
    const [stop, { promise, resolve }] = [new Stop(), deferred<Setback | undefined>()];
    this.#running.set(link, { stop, result: promise });
    const cancelTimer = this.clock.at(this.clock.now() + LOGIN_MS, () => stop.abort());
    void run(stop).then((setback) => {
      cancelTimer();
      this.#running.delete(link);
      if (!setback) for (const other of this.#running.values()) other.stop.abort();
      resolve(this.token === undefined ? setback : undefined);
    });
    return promise;
  }

  async #logIn(link: Link, stop: Stop): Promise<Setback | undefined> {
    const { passwords, label, refresh } = this.credentials;
    await refresh?.();
    const setback = passwords.isLockedOut(this.clock.now())
      ? this.#refusal
      : await this.#try(link, passwords.candidates(this.clock.now()), stop);
    // The call that needs the token has not been sent.
    if (setback?.kind === "failure") return { ...setback, mayBeProcessed: false };
    if (setback?.reason !== WRONG_PASSWORD) return setback;
    // The user is not shown, because it may be a password in the wrong place.
    const text = `the cluster refuses the user or its password${label ? ` in ${label}` : ""}`;
    if (passwords.mayRecover(this.clock.now())) return { kind: "failure", text };
    return { ...setback, error: new Unauthenticated(text) };
  }

  async #try(link: Link, candidates: string[], stop: Stop): Promise<Setback | undefined> {
    const { user, passwords } = this.credentials;
    for (const password of candidates) {
      const request = { path: "/v3/auth/authenticate", body: { name: user, password } };
      const verdict = await this.exchange(link, request, stop);
      if (verdict.kind === "answer" || verdict.reason === NO_AUTHENTICATION) {
        this.token = verdict.kind === "answer" ? String(verdict.body.token ?? "") : "";
        this.password = password;
        passwords.noteAccepted(password);
        return undefined;
      }
      if (verdict.reason !== WRONG_PASSWORD) return verdict;
      passwords.noteRefused(password, this.clock.now());
      this.#refusal = verdict;
    }
    return this.#refusal;
  }
}
