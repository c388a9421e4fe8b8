// Keeps one session attached and renewed, and opens another when it has ended. Its requests are the
// business of its `Tenant`.
//
// Invariants:
// - Holds are usable until the sending of the latest answered Ping, Open or Attach, plus 95 % of the
//   TTL, less the grace.
// - Only the responses of one stream are read. It serves until the first attempt to replace it is sent.
// - Only the cluster ends a session, by its word or by its replacement.

import { Changes } from "../changes.js";
import { type Clock, isDoneBy, pauseUntil } from "../clock.js";
import type { HoldfastError } from "../errors.js";
import { Cause } from "../lease.js";
import type { Notice } from "../messages.js";
import type { SessionResponse } from "../proto.js";
import { graceOf } from "../settings.js";
import { anyOf, onAbort, Stop } from "../stop.js";
import type { Caller } from "./caller.js";
import type { Channel, Command } from "./channel.js";
import { Failback } from "./failback.js";
import type { Lane, Link, Network } from "./lane.js";
import { PASSWORD_INTERVAL_MS } from "./passwords.js";
import { Race, type Winner } from "./race.js";
import { forgetForReap, noteForReap } from "./reap.js";
import { CHECK_MS, callPatience, isDirect, renewalPatience, STABLE_MS, timed } from "./timing.js";
import { type Failure, Passing, type Setback, textOf } from "./wire.js";

/** The part of the TTL that the client relies on. The rest covers the drift of clocks. */
const TRUSTED = 0.95;
/** A session with a waiter gets a heartbeat after each quiet second. */
const SILENCE_MS = 1_500;
const MOVE_MS = 5_000;
/** The application can fill the pool in which Node writes files, and a grant ages meanwhile. */
const MAX_NOTE_MS = 100;

export interface Tenant {
  readonly hasHolds: boolean;
  readonly hasWaiters: boolean;
  /** Whether a command has no response yet. */
  readonly isExpecting: boolean;
  /** The stream is gone. The next one reports all requests before it is attached. */
  detach(): void;
  /** Returns a failure if only a new stream can mend the response. */
  receive(response: SessionResponse): Failure | undefined;
  attached(): void;
  renewed(): void;
  /** Fails the waiters: all, those without a queue entry, or those with these ids. */
  refuse(error: HoldfastError, which: "all" | "unqueued" | number[]): void;
  /** Tells all work to stop. */
  lose(cause: Cause): void;
  /** The session has ended, with all its queue entries. */
  forget(): void;
}

interface Stream {
  channel: Channel;
  beganAt: number;
  isAttached: boolean;
  /** When the unanswered Open, Attach or Ping was sent. */
  sentAt?: number;
  /** The search for its successor ends if its Ping is answered after all. */
  isLate: boolean;
  pingAt: number;
  /** Since when a command has waited without any response. */
  unansweredSince?: number;
  /** The same, and since when nothing has arrived. Each check starts these anew. */
  expectingSince?: number;
  heardAt: number;
  /** How many checks have found nothing since the latest response. Each doubles the patience. */
  checks: number;
  check?: Stop;
  isMoving: boolean;
}

export class Session {
  usableUntil = 0;
  /** Why no member confirms the session at present. */
  trouble: string | undefined = "no member has responded yet";
  /** Resolves when `holdfast reap` can find the lease, or soon. */
  noted: Promise<unknown> = Promise.resolve();
  readonly changes: Changes;
  readonly #clock: Clock;
  readonly #race: Race;
  readonly #lane: Lane;
  readonly #failback: Failback;
  #stream?: Stream;
  #search?: Stop;
  /** That of the latest stream. It serves the reports of losses, also after a close. */
  link?: Link;
  #lastPing = 0;
  #tookMs = 0;
  #refusal?: HoldfastError;
  #isClosing = false;
  #timer = { at: Infinity, cancel: () => {} };

  constructor(
    private readonly network: Network,
    private readonly caller: Caller,
    private readonly tenant: Tenant,
    private readonly notify: (notice: Notice) => void,
  ) {
    const { clock, census, home } = network;
    this.#clock = clock;
    this.changes = new Changes(clock);
    this.#failback = new Failback(network, caller);
    const noteTrouble = () => this.trouble && this.#report(this.#lane.trouble ?? this.trouble);
    this.#race = new Race(network, caller, {
      deadline: () =>
        tenant.hasHolds && clock.now() < this.usableUntil ? this.usableUntil : Infinity,
      hasCallers: () => !this.lease || tenant.hasWaiters || this.#isExpecting(),
      onFailure: noteTrouble,
      onSending: () => this.#drop(),
      onRefusal: (error, keepsSession) => this.#refused(error, keepsSession),
      onEnded: (why) => this.#end(why),
    });
    this.#lane = this.#race.lane;
    census.onTrouble = noteTrouble;
    home.onReplaced = () => tenant.lose(Cause.Replaced);
    home.onChanged = () => {
      if (this.lease) this.#end("the cluster has been replaced");
      for (const lane of [this.#lane, caller.lane]) lane.restart();
    };
  }

  /** It is empty without a session. */
  get lease(): string {
    return this.#race.lease;
  }

  get cluster(): string {
    return this.#race.cluster;
  }

  /** The stream that takes commands. */
  get channel(): Channel | undefined {
    return this.#stream?.isAttached ? this.#stream.channel : undefined;
  }

  /** Opens a session unless there is one, and hurries a search for a caller that waits. */
  keep(): void {
    if (this.#stream && !this.#search) return;
    this.#lane.endPauseBy(this.#clock.now() + this.network.settings.timeoutMs / 2);
    if (!this.#isClosing) this.#startSearch();
  }

  /** Returns the lease, as soon as the session is attached. */
  async attached(endAt: number): Promise<string> {
    this.keep();
    await this.changes.until(() => !this.trouble || this.#refusal !== undefined, endAt);
    if (!this.trouble) return this.lease;
    throw this.#refusal ?? this.timeoutError();
  }

  timeoutError(): HoldfastError {
    return this.caller.timeoutError(this.#lane.trouble ?? this.trouble ?? "");
  }

  /** Without a stream, it is dropped. The tenant then reconciles its requests with the next one. */
  send(command: Command): void {
    const stream = this.#stream;
    if (!stream?.isAttached) return;
    stream.channel.send(command);
    stream.expectingSince ??= this.#clock.now();
    stream.unansweredSince ??= this.#clock.now();
    this.#wakeAt(stream.expectingSince + CHECK_MS * 2 ** stream.checks);
  }

  reconfigure(): void {
    this.#lane.reconfigure();
    this.keep();
  }

  /** Ends a backoff, because the application waits for its close. */
  hurry(): void {
    this.#lane.restart();
  }

  /** Revokes the lease. Returns whether that is confirmed by `endAt`. */
  async close(endAt: number): Promise<boolean> {
    this.#isClosing = true;
    if (this.channel) this.send({ close: {} });
    else if (this.lease) this.#startSearch();
    const isClosed = await this.changes.until(() => !this.lease, endAt);
    this.#endSearch();
    this.#drop();
    return isClosed;
  }

  #isExpecting(): boolean {
    return this.#isClosing || this.tenant.isExpecting;
  }

  // The search for a stream.

  #startSearch(): void {
    if (this.#search) return;
    this.#search = new Stop();
    this.#refusal = undefined;
    void this.#find(this.#search);
  }

  #endSearch(): void {
    this.#search?.abort();
    this.#search = undefined;
  }

  async #find(over: Stop): Promise<void> {
    const winner = await this.#race.run(over);
    if (!winner) return;
    this.#search = undefined;
    await this.#serve(winner);
  }

  #refused(error: HoldfastError, keepsSession: boolean): void {
    const isFormerUser = this.lease && this.#race.login !== this.caller.login;
    if (isFormerUser && !keepsSession && !(error instanceof Passing)) {
      this.#end(`the former user is refused: ${error.message}`);
      return;
    }
    this.tenant.refuse(error, keepsSession ? "unqueued" : "all");
    if (keepsSession) return;
    // Without holds, only the next caller asks again.
    if (!this.lease || !(this.tenant.hasHolds || this.#isClosing)) this.#endSearch();
    this.#refusal = error;
    this.#report(error.message);
  }

  #end(why: string): void {
    const { reapFolder } = this.network.settings;
    if (reapFolder && this.lease) void forgetForReap(reapFolder, this.lease);
    this.#endSearch();
    this.#drop();
    [this.#race.lease, this.usableUntil] = ["", 0];
    this.tenant.lose(Cause.Gone);
    this.tenant.forget();
    this.#report(why);
    if (!this.#isClosing) this.#startSearch();
  }

  // The stream.

  async #serve({ channel, responses, sentAt }: Winner): Promise<void> {
    const now = this.#clock.now();
    const stream: Stream = {
      ...{ channel, sentAt, beganAt: now, heardAt: now, pingAt: Infinity, checks: 0 },
      ...{ isAttached: false, isLate: false, isMoving: false },
    };
    this.#stream = stream;
    const stalled: Failure = { kind: "failure", text: "it does not respond" };
    onAbort(
      channel.over,
      onAbort(channel.link.stalled, () => this.#doubt(stream, stalled)),
    );
    channel.onBlocked = (setback, commands) => {
      const ids = commands.flatMap((it) => it.enter?.id ?? []);
      if (setback.kind === "refusal") this.tenant.refuse(setback.error, ids);
      this.#doubt(stream, { kind: "failure", text: textOf(setback) });
    };
    let next: SessionResponse[] | Setback = responses;
    for (; Array.isArray(next); next = await channel.read()) {
      stream.heardAt = this.#clock.now();
      if (stream.expectingSince === undefined) stream.checks = 0;
      for (const response of next) if (this.#stream === stream) this.#receive(stream, response);
      if (this.#stream !== stream) return;
      this.#look();
    }
    if (this.#stream === stream) this.#broke(stream, next);
  }

  #receive(stream: Stream, response: SessionResponse): void {
    const { attached, renewed, closed, move } = response;
    if (move) void this.#move(stream);
    if (move || Object.keys(response).length === 0) return;
    [stream.expectingSince, stream.unansweredSince, stream.checks] = [undefined, undefined, 0];
    stream.check?.abort();
    if (attached) this.#attached(stream, attached);
    else if (closed) this.#end("the session is closed");
    else if (!renewed) {
      const failure = this.tenant.receive(response);
      if (failure) this.#broke(stream, failure);
    } else if (Number(renewed.ping_id) === this.#lastPing && stream.isAttached) {
      this.#confirm(stream);
      this.tenant.renewed();
      void this.#failBack(stream);
    }
  }

  #attached(
    stream: Stream,
    { lease, ttl_seconds }: NonNullable<SessionResponse["attached"]>,
  ): void {
    const { clock, log, settings } = this.network;
    if (!lease || !(Number(ttl_seconds) > 0)) {
      this.#broke(stream, { kind: "failure", text: "the response names no lease" });
      return;
    }
    const isNew = lease !== this.lease;
    if (isNew && settings.reapFolder) {
      const noting = noteForReap(settings.reapFolder, lease, log);
      this.noted = isDoneBy(clock, clock.now() + MAX_NOTE_MS, noting);
    }
    [this.#race.lease, settings.ttlMs, stream.isAttached] = [
      lease,
      Number(ttl_seconds) * 1000,
      true,
    ];
    this.link = stream.channel.link;
    this.#failback.noteMove();
    this.caller.lane.prefer(this.link.endpoint);
    this.#confirm(stream);
    // Clients that have found a member at the same moment would otherwise renew in step.
    if (!isNew) stream.pingAt -= Math.random() * Math.max(stream.pingAt - clock.now(), 0);
    this.tenant.attached();
    if (this.#isClosing) this.send({ close: {} });
    else void this.#followPassword(stream);
  }

  #confirm(stream: Stream): void {
    const { settings } = this.network;
    const { sentAt } = stream;
    if (sentAt === undefined) return;
    this.#tookMs = this.#clock.now() - sentAt;
    this.usableUntil = sentAt + TRUSTED * settings.ttlMs - graceOf(settings);
    [stream.sentAt, stream.pingAt] = [undefined, sentAt + timed(settings.ttlMs) / 4];
    if (stream.isLate) {
      stream.isLate = false;
      this.#endSearch();
      this.#lane.adopt(stream.channel.link);
    }
    this.#lane.noteService(stream.channel.link, { isStable: this.#isStable(stream) });
    this.#report(undefined);
  }

  /** Does what is due on the stream, and sets the timer for the rest. */
  #look(): void {
    const [stream, now] = [this.#stream, this.#clock.now()];
    if (!stream) return;
    const { endpoints, ttlMs } = this.network.settings;
    // Through a proxy, a probe may prove nothing. So a caller that waits makes the Ping earlier.
    const patienceMs = callPatience(ttlMs, this.#tookMs);
    stream.unansweredSince = this.#isExpecting() ? (stream.unansweredSince ?? now) : undefined;
    const callerSince = (isDirect(endpoints) ? undefined : stream.unansweredSince) ?? Infinity;
    const pingAt = Math.min(stream.pingAt, callerSince + patienceMs / 2);
    if (stream.isAttached && stream.sentAt === undefined && now >= pingAt) {
      stream.sentAt = now;
      stream.channel.send({ ping: { id: ++this.#lastPing } });
    }
    if (stream.sentAt === undefined) this.#wakeAt(pingAt);
    else if (!this.#search) {
      // The answer to an Attach reports each request, which may be thousands.
      const since = stream.isAttached ? stream.sentAt : stream.heardAt;
      const lateAt = Math.min(
        since + renewalPatience(ttlMs, this.#tookMs, this.tenant.hasHolds),
        Math.max(since, callerSince) + patienceMs,
      );
      if (now < lateAt) this.#wakeAt(lateAt);
      else {
        this.#doubt(stream, { kind: "failure", text: "a renewal is unanswered" }, true);
        stream.isLate = true;
      }
    }
    if (stream.check || this.#search) return;
    stream.expectingSince = this.#isExpecting() ? (stream.expectingSince ?? now) : undefined;
    const factor = 2 ** stream.checks;
    const checkAt = Math.min(
      (stream.expectingSince ?? Infinity) + CHECK_MS * factor,
      this.tenant.hasWaiters ? stream.heardAt + SILENCE_MS * factor : Infinity,
    );
    if (now < checkAt) this.#wakeAt(checkAt);
    else void this.#check(stream);
  }

  #wakeAt(time: number): void {
    if (time >= this.#timer.at) return;
    this.#timer.cancel();
    const cancel = this.#clock.at(time, () => {
      this.#timer.at = Infinity;
      this.#look();
    });
    this.#timer = { at: time, cancel };
  }

  async #check(stream: Stream): Promise<void> {
    const { channel } = stream;
    const [stop, forget] = anyOf(channel.over);
    stream.check = stop;
    // A heartbeat does not answer a command.
    const { heardAt } = stream;
    const isAlive = () => stream.heardAt !== heardAt && !this.#isExpecting();
    await this.caller.checker.check(this.#lane, channel.link, stop, {
      probe: (_, it) => channel.probe(it),
      isAlive,
    });
    forget();
    stream.check = undefined;
    if (!stop.aborted) {
      stream.checks++;
      stream.heardAt = this.#clock.now();
      stream.expectingSince = undefined;
    }
    this.#look();
  }

  /** Starts the search for another stream. This one serves meanwhile. */
  #doubt(stream: Stream, failure: Failure, isSilent = false): void {
    if (this.#stream !== stream) return;
    const { link } = stream.channel;
    stream.isLate = false;
    this.#report(`${link.endpoint}: ${failure.text}`);
    this.#leaveMember(stream, failure, isSilent);
    this.#startSearch();
  }

  #broke(stream: Stream, setback: Setback): void {
    const text = textOf(setback);
    const { login, accepted } = this.#race;
    if (setback.reason === "UNAUTHENTICATED") login?.forget(accepted.token);
    // These say nothing against the member, but must not repeat without a backoff.
    const mayStay = setback.reason === "UNAUTHENTICATED" || setback.reason === "SESSION_ENDED";
    if (!mayStay || !this.#isStable(stream)) this.#leaveMember(stream, { kind: "failure", text });
    if (setback.reason === "SESSION_ENDED") this.#end(text);
    else {
      this.#drop();
      this.#report(`${stream.channel.link.endpoint}: ${text}`);
      this.#startSearch();
    }
  }

  #leaveMember(stream: Stream, failure: Failure, isSilent = false): void {
    const { clock, settings, stalls } = this.network;
    const { link } = stream.channel;
    if (!this.#lane.isPresent(link)) return;
    if (this.#isStable(stream)) {
      this.#lane.noteService(link);
      const preferred = settings.endpoints[0] as string;
      const prefers = !settings.isListed && isDirect(settings.endpoints);
      if (prefers && !stalls.isAvoided(preferred, clock.now())) this.#lane.prefer(preferred);
    }
    this.#lane.noteFailure(link, failure, { isSilent });
  }

  #isStable(stream: Stream): boolean {
    return stream.isAttached && this.#clock.now() >= stream.beganAt + STABLE_MS;
  }

  #drop(): void {
    if (!this.#stream) return;
    this.#stream.channel.over.abort();
    this.#stream = undefined;
    this.tenant.detach();
  }

  // Reasons to replace a stream that works.

  /** The member is about to stop. */
  async #move(stream: Stream): Promise<void> {
    if (stream.isMoving) return;
    stream.isMoving = true;
    const [stop, forget] = anyOf(stream.channel.over);
    const cancelTimer = this.#clock.at(this.#clock.now() + MOVE_MS, () => stop.abort());
    const link = await this.caller.checker.findOther(stream.channel.link, stop, {
      isLeaving: true,
    });
    cancelTimer();
    forget();
    stream.isMoving = false;
    if (link) this.#replace(stream, link);
  }

  async #failBack(stream: Stream): Promise<void> {
    const link = await this.#failback.attempt(stream.channel.link, this.#tookMs);
    if (link) this.#replace(stream, link);
  }

  /** Attaches with a new password before the old one ends. */
  async #followPassword(stream: Stream): Promise<void> {
    const { over } = stream.channel;
    for (const { login } = this.#race; login; ) {
      await pauseUntil(this.#clock, this.#clock.now() + PASSWORD_INTERVAL_MS, over);
      if (over.aborted) return;
      await login.tryNewPassword(() => this.caller.lane.link(over).catch(() => undefined));
      const isNew = login.token && login.password !== this.#race.accepted.password;
      if (isNew && this.#stream === stream) this.#startSearch();
    }
  }

  #replace(stream: Stream, link: Link): void {
    if (this.#stream !== stream || this.#search || this.#isClosing) {
      link.connection.retire();
      return;
    }
    this.#lane.adopt(link);
    this.#startSearch();
  }

  #report(trouble: string | undefined): void {
    const { home, settings } = this.network;
    this.trouble = trouble;
    const where = {
      endpoint: this.link?.endpoint ?? (settings.endpoints[0] as string),
      cluster: home.name || undefined,
    };
    const state = { ...where, trouble, ttlMs: settings.ttlMs, usableUntil: this.usableUntil };
    this.notify({ kind: "session", state });
    this.changes.notify();
  }
}
