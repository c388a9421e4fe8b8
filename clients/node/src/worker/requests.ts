// The requests of a session: what the application wants, reconciled with what the cluster has.
//
// On the wire a request has an id, and gets a new one whenever it must enter its queues again. A hold
// that has ended keeps its queue entries until `leave`, because its work may still run.

import { Changes } from "../changes.js";
import type { Clock } from "../clock.js";
import { Busy, type HoldfastError, LockLost, PermissionDenied } from "../errors.js";
import { Cause, Lease } from "../lease.js";
import {
  type Ask,
  type Claim,
  type Holder,
  type Kind,
  kindOf,
  type Notice,
  type Obstacle,
  type Terms,
} from "../messages.js";
import type { BlockedName, BusyName, Entry, Granted, HeldName, SessionResponse } from "../proto.js";
import { decodeKey, encodeKey, labelled } from "../text.js";
import type { Caller } from "./caller.js";
import type { Network } from "./lane.js";
import { Session, type Tenant } from "./session.js";
import { timed } from "./timing.js";
import { type Failure, refusalOf } from "./wire.js";

/** Further Enters wait in the client, so that a Ping is never behind many of them. */
const MAX_UNANSWERED_BYTES = 64 << 10;
const ENTER_BYTES = 128;
/** A grant waits for a renewal unless this part of the TTL is left for its work. */
const LEAST_VALIDITY = 1 / 8;
/** After these refusals, only a new stream shows what has happened. */
const DOUBTS = [
  ...["SESSION_ENDED", "SUPERSEDED", "NO_LEADER", "STOPPING", "OUTCOME_UNKNOWN"],
  "UNAUTHENTICATED",
];

const KINDS: Record<Kind, string> = {
  lock: "KIND_LOCK",
  election: "KIND_ELECTION",
  once: "KIND_ONCE",
};

/** An operator has removed a waiter, so not even `once` queues again. */
export class Dismissed extends LockLost {}

export interface Relaxation {
  claim: Claim;
  isDone: boolean;
  error?: HoldfastError;
}

/** One request, from its wait to its release. */
export class Ticket {
  readonly changes: Changes;
  readonly lease = new Lease();
  /** A Relax replaces this list. */
  claims: Claim[];
  /** It is 0 while the request is not entered in the present session. */
  id = 0;
  /** Whether the present stream has said that it waits. */
  isQueued = false;
  /** Whether its Enter asks for the obstacle, and whether an Explain must do so once it is queued. */
  explains = false;
  needsExplain = false;
  /** The latest one that a member has named. */
  obstacle?: Obstacle;
  asked?: Ask;
  /** Why its wait has failed. */
  error?: HoldfastError;
  /** It is 0 until the grant. */
  token = 0;
  held: HeldName[] = [];
  grantedAt = 0;
  /** Each stream and leader may report that it blocks others, and only the first counts. */
  hasBlocked = false;
  /** The lease and the cluster of its grant. */
  session = "";
  cluster = "";
  /** The Relax commands without a response, in order. */
  relaxing: Relaxation[] = [];
  /** Whether `leave` was called, and the cluster certainly has no queue entry of it. */
  hasLeft = false;

  constructor(
    readonly hold: number,
    readonly terms: Terms,
    readonly isTry: boolean,
    clock: Clock,
  ) {
    this.claims = terms.claims;
    this.changes = new Changes(clock);
  }

  get names(): string {
    return this.claims.map((it) => it.name).join(", ");
  }
}

export function busyError({ names, obstacle }: Ticket): Busy {
  const { name = names, holder } = obstacle ?? {};
  const cause = holder
    ? `${holder.owner}${labelled(holder.label)} holds it with token ${holder.token}`
    : "its holder is unknown";
  return new Busy(`the lock ${name} is busy: ${cause}`, { holder });
}

export class Requests implements Tenant {
  readonly session: Session;
  readonly #waiters = new Set<Ticket>();
  readonly #holders = new Set<Ticket>();
  readonly #byId = new Map<number, Ticket>();
  /** The waiters whose Enter is not sent yet. */
  readonly #unsent = new Set<Ticket>();
  /** The ids that may still have queue entries, with the ticket that waits for their end. */
  readonly #leaving = new Map<number, Ticket | undefined>();
  /** These end with the stream: the sizes of unanswered commands, the ids that it has reported, and
   * grants that wait for a renewal. */
  readonly #unanswered = new Map<number, number>();
  #unansweredBytes = 0;
  readonly #named = new Set<number>();
  readonly #grants = new Map<Ticket, Granted>();
  #lastId = 0;
  /** The greatest token of all sessions, and of the earlier ones. */
  #highest = { ever: 0, before: 0 };

  constructor(
    private readonly network: Network,
    caller: Caller,
    private readonly notify: (notice: Notice) => void,
  ) {
    this.session = new Session(network, caller, this, notify);
  }

  get hasHolds(): boolean {
    return this.#holders.size > 0;
  }

  get hasWaiters(): boolean {
    return this.#waiters.size > 0;
  }

  get isExpecting(): boolean {
    return this.#unanswered.size + this.#leaving.size > 0;
  }

  /** Whether the cluster may have a queue entry of this session. */
  get hasEntries(): boolean {
    return this.#byId.size + this.#leaving.size > 0;
  }

  enter(ticket: Ticket): void {
    this.#waiters.add(ticket);
    this.#unsent.add(ticket);
    this.session.keep();
    this.#sendEnters();
  }

  /** Gives up the wait or the hold. Later calls do nothing. */
  leave(ticket: Ticket): void {
    if (!this.#waiters.delete(ticket) && !this.#holders.delete(ticket)) return;
    this.#endRelaxing(ticket, "it is released");
    const id = this.#unlink(ticket);
    if (id) this.#sendLeave(id, ticket);
    else ticket.hasLeft = true;
    ticket.changes.notify();
  }

  /** Asks for the present obstacle of a waiter, as soon as a stream has said that it waits. */
  explain(ticket: Ticket): void {
    ticket.explains = ticket.needsExplain = true;
    this.#sendExplain(ticket);
  }

  relax(ticket: Ticket, claim: Claim): Relaxation {
    const relaxation = { claim, isDone: false };
    // Others may be granted before the response arrives, so the fences change first.
    ticket.claims = ticket.claims.map((it) => (it.name === claim.name ? claim : it));
    ticket.relaxing.push(relaxation);
    this.#sendRelax(ticket, claim);
    return relaxation;
  }

  /** Tells the work to stop. */
  end(ticket: Ticket, cause: Cause, reason?: string): void {
    if (ticket.lease.isEnded) return;
    ticket.lease.end(cause, reason);
    this.#endRelaxing(ticket, ticket.lease.cause);
    this.notify({ kind: "ended", hold: ticket.hold });
    ticket.changes.notify();
  }

  // For the session.

  detach(): void {
    for (const collection of [this.#unanswered, this.#named, this.#grants]) collection.clear();
    this.#unansweredBytes = 0;
    for (const ticket of this.#waiters) {
      ticket.isQueued = false;
      // Only the stream that has carried a question answers it.
      ticket.needsExplain ||= ticket.explains && !ticket.obstacle;
    }
  }

  receive(response: SessionResponse): Failure | undefined {
    const { queued, granted, busy, refused, relaxed, asked, lost, left } = response;
    if (response.explained) this.#noteExplained(response.explained);
    if (response.blocking) this.#noteBlocking(response.blocking);
    const id = Number(
      (queued ?? granted ?? busy ?? refused ?? relaxed ?? asked ?? lost ?? left)?.id,
    );
    // A queue entry that stayed would block its queue for as long as the session lives.
    const isStuck = refused?.command === "LEAVE" && refused.reason !== "UNKNOWN_ID";
    if (refused && (isStuck || DOUBTS.includes(refused.reason ?? ""))) {
      return { kind: "failure", text: refused.message ?? "", reason: refused.reason };
    }
    if (!id) return;
    this.#unansweredBytes -= this.#unanswered.get(id) ?? 0;
    this.#unanswered.delete(id);
    if (!this.session.channel) this.#named.add(id);
    const ticket = this.#byId.get(id);
    if (ticket?.token) this.#answerHolder(ticket, response);
    else if (ticket) this.#answerWaiter(ticket, response);
    else if (left || refused?.command === "LEAVE") this.#noteLeft(id);
    this.#sendEnters();
  }

  attached(): void {
    for (const id of this.#leaving.keys()) if (!this.#named.has(id)) this.#noteLeft(id);
    for (const id of this.#named)
      if (!this.#byId.has(id)) this.#sendLeave(id, this.#leaving.get(id));
    for (const [id, ticket] of this.#byId) {
      if (this.#named.has(id)) {
        for (const { claim } of ticket.relaxing) this.#sendRelax(ticket, claim);
        continue;
      }
      this.#unlink(ticket);
      if (ticket.token) this.end(ticket, Cause.Gone);
      else this.#unsent.add(ticket);
    }
    this.#named.clear();
    this.renewed();
    this.#sendEnters();
    for (const ticket of this.#waiters) {
      this.#sendExplain(ticket);
      ticket.changes.notify();
    }
  }

  renewed(): void {
    const now = this.network.clock.now();
    for (const { lease } of this.#holders) lease.extend(now, this.session.usableUntil);
    this.#deliverGrants();
  }

  refuse(error: HoldfastError, which: "all" | "unqueued" | number[]): void {
    for (const ticket of this.#waiters) {
      const isChosen = Array.isArray(which) ? which.includes(ticket.id) : !ticket.isQueued;
      if (which === "all" || isChosen) this.#fail(ticket, error);
    }
  }

  lose(cause: Cause): void {
    for (const ticket of this.#holders) this.end(ticket, cause);
  }

  forget(): void {
    for (const ticket of this.#byId.values()) this.#unlink(ticket);
    for (const ticket of this.#waiters) this.#unsent.add(ticket);
    for (const id of this.#leaving.keys()) this.#noteLeft(id);
    this.#highest.before = this.#highest.ever;
  }

  #answerWaiter(ticket: Ticket, response: SessionResponse): void {
    const { queued, granted, busy, refused, asked, lost } = response;
    const isLock = ticket.terms.role === "lock";
    const obstacle = busy ?? (granted ?? queued)?.obstacle;
    if (obstacle) this.#noteObstacle(ticket, obstacle);
    if (granted) {
      ticket.isQueued = false;
      this.#grants.set(ticket, granted);
      this.#deliverGrants();
    } else if (queued) {
      ticket.isQueued = true;
      this.#sendExplain(ticket);
      ticket.changes.notify();
    } else if (lost && isLock && lost.cause !== "LEASE_ENDED") {
      const text = `the wait for ${ticket.names} has ended: ${lost.reason ?? "it was removed"}`;
      this.#fail(ticket, lost.cause === "FORCED" ? new Dismissed(text) : new LockLost(text));
    } else if (lost || (asked && ticket.terms.role === "leader")) {
      this.#sendLeave(this.#unlink(ticket));
      this.#unsent.add(ticket);
    } else if (asked) ticket.asked = askOf(asked);
    else if (busy || refused) {
      this.#unlink(ticket);
      this.#fail(ticket, refused ? explained(refusalOf(refused), ticket) : busyError(ticket));
    }
  }

  #answerHolder(ticket: Ticket, response: SessionResponse): void {
    const { queued, granted, refused, relaxed, asked, lost } = response;
    if (granted && Number(granted.token) === ticket.token) {
      // A Relax that has taken effect on an earlier stream is not repeated.
      const isApplied = ({ claim }: Relaxation) =>
        granted.places?.some(({ name, weight = 0, limit = 0 }) => {
          return name === encodeKey(claim.name) && weight <= claim.weight && limit >= claim.limit;
        }) ?? false;
      for (const it of ticket.relaxing) it.isDone = isApplied(it);
    } else if (granted || queued || lost) this.end(ticket, Cause.Gone, lost?.reason);
    else if (asked) {
      ticket.asked = askOf(asked);
      this.notify({ kind: "asked", hold: ticket.hold, ask: ticket.asked });
    } else if ((relaxed || refused) && ticket.relaxing[0]) {
      Object.assign(ticket.relaxing[0], { isDone: true, error: refused && refusalOf(refused) });
    }
    ticket.relaxing = ticket.relaxing.filter((it) => !it.isDone);
    ticket.changes.notify();
  }

  /** A wait that has run out still takes an answer that arrives before Left. */
  #noteExplained(explained: BusyName): void {
    const id = Number(explained.id);
    const ticket = this.#byId.get(id) ?? this.#leaving.get(id);
    if (ticket) this.#noteObstacle(ticket, explained);
  }

  #noteObstacle(ticket: Ticket, { name, holder }: BusyName): void {
    ticket.obstacle = { name: decodeKey(name) || ticket.names, holder: holderOf(holder) };
    this.notify({ kind: "obstacle", hold: ticket.hold, obstacle: ticket.obstacle });
  }

  #noteBlocking({ id, name, waited_ms, waiting, gave_up, waiter }: BlockedName): void {
    const ticket = this.#byId.get(Number(id));
    if (!ticket?.token || ticket.hasBlocked) return;
    ticket.hasBlocked = true;
    const blocking = {
      name: decodeKey(name) || ticket.names,
      heldMs: this.network.clock.now() - ticket.grantedAt,
      waitedMs: Number(waited_ms ?? 0),
      waiting: Number(waiting ?? 0),
      gaveUp: Number(gave_up ?? 0),
      waiter: holderOf(waiter),
    };
    this.notify({ kind: "blocking", hold: ticket.hold, blocking });
  }

  #deliverGrants(): void {
    const { clock, settings } = this.network;
    const { channel, cluster, lease, usableUntil } = this.session;
    const now = clock.now();
    if (!channel || usableUntil - now < LEAST_VALIDITY * timed(settings.ttlMs)) return;
    for (const [ticket, { token, places = [] }] of this.#grants) {
      this.#waiters.delete(ticket);
      this.#holders.add(ticket);
      Object.assign(ticket, { token: Number(token), held: places, session: lease, cluster });
      ticket.grantedAt = now;
      ticket.lease.begin(usableUntil);
      this.#noteToken(ticket.token);
      ticket.changes.notify();
    }
    this.#grants.clear();
  }

  #noteToken(token: number): void {
    if (token <= this.#highest.before) {
      const text =
        `tokens have gone back from ${this.#highest.before} to ${token}: ` +
        "reset the fences outside Holdfast, which would refuse the new holders";
      this.network.log("tokens_went_back", text);
      this.#highest = { ever: 0, before: 0 };
    }
    this.#highest.ever = Math.max(this.#highest.ever, token);
  }

  #sendEnters(): void {
    for (const ticket of this.#unsent) {
      if (!this.session.channel || this.#unansweredBytes >= MAX_UNANSWERED_BYTES) return;
      this.#unsent.delete(ticket);
      ticket.id = ++this.#lastId;
      this.#byId.set(ticket.id, ticket);
      const wants = ticket.claims.map((it) => ({ ...it, name: encodeKey(it.name) }));
      const sizes = wants.map((it) => it.name.length + (it.value?.length ?? 0));
      const { label } = ticket.terms;
      const bytes = sizes.reduce((sum, it) => sum + it, ENTER_BYTES + Buffer.byteLength(label));
      this.#unanswered.set(ticket.id, bytes);
      this.#unansweredBytes += bytes;
      ticket.needsExplain = false;
      this.session.send({
        enter: {
          id: ticket.id,
          wants,
          only_if_free: ticket.isTry,
          kind: KINDS[kindOf(ticket.terms)],
          label: label || undefined,
          explain: ticket.explains || undefined,
        },
      });
    }
  }

  /** It may get no answer, so none is expected. */
  #sendExplain(ticket: Ticket): void {
    if (!ticket.needsExplain || !ticket.isQueued || !this.session.channel) return;
    ticket.needsExplain = false;
    this.session.send({ explain: { id: ticket.id } });
  }

  /** Without a stream, the next Attach finds the entry. */
  #sendLeave(id: number, ticket?: Ticket): void {
    this.#leaving.set(id, ticket);
    if (this.session.channel) this.session.send({ leave: { id } });
    else this.session.keep();
  }

  #sendRelax({ id }: Ticket, { name, weight, limit }: Claim): void {
    if (!this.session.channel) return;
    if (!this.#unanswered.has(id)) this.#unanswered.set(id, 0);
    this.session.send({ relax: { id, name: encodeKey(name), weight, limit } });
  }

  #noteLeft(id: number): void {
    const ticket = this.#leaving.get(id);
    this.#leaving.delete(id);
    if (!ticket) return;
    ticket.hasLeft = true;
    ticket.changes.notify();
  }

  /** Returns the id that the ticket had, or 0. */
  #unlink(ticket: Ticket): number {
    const { id } = ticket;
    for (const collection of [this.#unsent, this.#grants]) collection.delete(ticket);
    this.#byId.delete(id);
    [ticket.id, ticket.isQueued] = [0, false];
    return id;
  }

  #fail(ticket: Ticket, error: HoldfastError): void {
    ticket.error = error;
    this.leave(ticket);
  }

  #endRelaxing(ticket: Ticket, cause: string): void {
    for (const it of ticket.relaxing.splice(0)) {
      Object.assign(it, {
        isDone: true,
        error: new LockLost(`lost the lock ${ticket.names}: ${cause}`),
      });
    }
  }
}

function holderOf(entry?: Entry): Holder | undefined {
  return (
    entry && { owner: entry.owner ?? "", token: Number(entry.token), label: entry.label ?? "" }
  );
}

function askOf({ by = "", reason = "" }: { by?: string; reason?: string }): Ask {
  return { by, reason };
}

function explained(error: HoldfastError, { claims }: Ticket): HoldfastError {
  if (!(error instanceof PermissionDenied)) return error;
  const prefixes = claims.map((it) => `"${it.name}/"`).join(" and ");
  return new PermissionDenied(
    `${error.message}: the user needs readwrite on the prefix ${prefixes}`,
  );
}
