// Numbers writes, so that the cluster applies each at most once, and they can be repeated like reads.
// proto/holdfast/v1/keys.proto has the rules.

import { type Clock, type Deferred, deferred } from "../clock.js";
import { messageOf, OutcomeUnknown, Unavailable } from "../errors.js";
import type { Settings } from "../settings.js";
import { Stop, unlessAborted } from "../stop.js";
import type { Answer, Call, Caller } from "./caller.js";
import { NO_ROUTE, type Request, type Verdict } from "./wire.js";

/** Further writes wait for a slot, which bounds what the cluster remembers for this client. */
const SLOTS = 512;
/** After the cluster has refused a writer's lease, writes go without a number for this long. */
const REFUSED_MS = 5_000;

export type Write = Pick<Call, "cluster" | "endAt"> & { request(): Request };

export class Writer {
  #lease?: { id: string; renewAt: number; mayHaveEnded?: true };
  #opening?: Promise<void>;
  #refusedUntil = 0;
  #lastNumber = 0;
  #abandoned = 0;
  /** The last is taken first, so few writes at a time use few slots. */
  readonly #freeSlots = Array.from({ length: SLOTS }, (_, index) => SLOTS - 1 - index);
  readonly #queue = new Set<Deferred<number>>();

  constructor(
    private readonly caller: Caller,
    private readonly clock: Clock,
    private readonly settings: Pick<Settings, "timeoutMs">,
  ) {}

  /** Rejects with `OutcomeUnknown` if the write may have been applied, and otherwise it was not. */
  async write(write: Write): Promise<Answer> {
    const over = new Stop();
    const cancelTimer = this.clock.at(write.endAt, () => over.abort(this.caller.timeoutError()));
    let slot: number | undefined;
    try {
      slot = this.#freeSlots.pop() ?? (await this.#awaitSlot(over));
      for (;;) {
        const lease = await this.#open(over);
        if (!lease) return await this.caller.call({ ...write, isUnrepeatable: true });
        const answer = await this.#send(write, lease, slot, over);
        if (answer) return answer;
      }
    } finally {
      cancelTimer();
      if (slot !== undefined) this.#free(slot);
    }
  }

  /** Frees what the cluster remembers. A lease that stays ends by itself, so this never rejects. */
  async close(endAt: number): Promise<void> {
    if (!this.#lease) return;
    const request = { path: "/v3/lease/revoke", body: { ID: this.#lease.id } };
    await Promise.allSettled([this.caller.call({ request: () => request, endAt })]);
  }

  /** Returns nothing if the write has had no effect, and must start anew with another number. */
  async #send(write: Write, lease: string, slot: number, over: Stop): Promise<Answer | undefined> {
    const number = ++this.#lastNumber;
    const mark = { "holdfast-write": `${lease}.${number}.${slot}.${this.#abandoned}` };
    let isInDoubt = false;
    let last: Verdict | undefined;
    try {
      return await this.caller.call({
        ...write,
        request: async () => {
          await this.#open(over);
          const request = write.request();
          return { ...request, headers: { ...request.headers, ...mark } };
        },
        onDoubt: () => {
          isInDoubt = true;
        },
        onVerdict: (verdict) => {
          last = verdict;
        },
      });
    } catch (error) {
      if (last?.reason === "WRITE_OVERTAKEN") return undefined;
      if (last?.reason === "WRITE_FORGOTTEN") {
        // The lease may still live, and a new one would lack the abandoned numbers.
        if (this.#lease?.id === lease) this.#lease = { id: lease, renewAt: 0, mayHaveEnded: true };
        if (!isInDoubt) return undefined;
      }
      if (!isInDoubt || (last?.kind === "refusal" && last.isFinal)) throw error;
      this.#abandoned = Math.max(this.#abandoned, number);
      throw new OutcomeUnknown(`the write may have taken effect: ${messageOf(error)}`);
    }
  }

  /** Returns the lease, after renewing it if that is due. Without one, writes have no number. */
  async #open(over: Stop): Promise<string | undefined> {
    while (this.clock.now() >= Math.max(this.#lease?.renewAt ?? 0, this.#refusedUntil)) {
      this.#opening ??= this.#renew().finally(() => {
        this.#opening = undefined;
      });
      await unlessAborted(this.#opening, over);
    }
    return this.#lease?.mayHaveEnded ? undefined : this.#lease?.id;
  }

  async #renew(): Promise<void> {
    const body = { lease: this.#lease?.id ?? 0 };
    let sentAt = 0;
    const request = () => {
      sentAt = this.clock.now();
      return { path: "/holdfast.v1.Keys/OpenWriter", body };
    };
    const signal = new Stop();
    const onVerdict = ({ reason }: Verdict) => reason === NO_ROUTE && signal.abort();
    try {
      const endAt = this.clock.now() + this.settings.timeoutMs;
      const { lease, ttl_seconds } = (await this.caller.call({ request, endAt, signal, onVerdict }))
        .body;
      if (typeof lease !== "string") throw new Error("the response names no lease");
      this.#lease = { id: lease, renewAt: sentAt + (Number(ttl_seconds) * 1000) / 2 };
    } catch (error) {
      // After an outage each write asks again, within its own time. A refusal that concerns the
      // write too, such as that of the login, is then reported by the write.
      if (!(error instanceof Unavailable)) this.#refusedUntil = this.clock.now() + REFUSED_MS;
    }
  }

  async #awaitSlot(over: Stop): Promise<number> {
    const turn = deferred<number>();
    this.#queue.add(turn);
    over.actions.add(() => this.#queue.delete(turn) && turn.reject(over.reason));
    return turn.promise;
  }

  #free(slot: number): void {
    const [next] = this.#queue;
    if (next && this.#queue.delete(next)) next.resolve(slot);
    else this.#freeSlots.push(slot);
  }
}
