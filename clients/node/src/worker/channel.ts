// One stream of a session over HTTP. Responses arrive as the lines of a Listen, and commands leave in
// Sends, which the member puts in order by their offsets. So a Send can be repeated after any doubt.

import { pauseUntil } from "../clock.js";
import { InvalidArgument } from "../errors.js";
import type { SessionResponse } from "../proto.js";
import { anyOf, onAbort, Stop } from "../stop.js";
import type { Caller } from "./caller.js";
import { type Link, linkOf, type Network } from "./lane.js";
import { CHECK_MS, callPause } from "./timing.js";
import { type Lines, readLine, type Setback, TOO_LARGE, type Verdict } from "./wire.js";

/** The limits of one Send. A larger command goes alone. */
const MAX_COMMANDS = 1024;
const MAX_BYTES = 64 << 10;
const MAX_COPIES = 4;

export interface Command {
  enter?: {
    id: number;
    wants: object[];
    only_if_free: boolean;
    kind: string;
    label?: string;
    explain?: boolean;
  };
  explain?: { id: number };
  leave?: { id: number };
  relax?: object;
  ping?: { id: number };
  close?: object;
}

export class Channel {
  /** Aborts when it is closed. */
  readonly over = new Stop();
  /** No further command can pass. `commands` are those of the Send that has failed. */
  onBlocked = (_setback: Setback, _commands: Command[]): void => {};
  #id = "";
  /** The commands that no Send has confirmed, and how many came before them. */
  readonly #unconfirmed: Command[] = [];
  #offset = 0;
  #isSending = false;
  /** For Sends. It replaces a connection that takes no further request, as after a GOAWAY. */
  #way: Link;

  constructor(
    private readonly network: Network,
    private readonly caller: Pick<Caller, "exchange">,
    readonly link: Link,
    private readonly lines: Lines,
  ) {
    this.#way = link;
    onAbort(this.over, () => {
      lines.close();
      if (this.#way !== link) this.#way.connection.retire();
    });
  }

  /** Returns the next responses, or why the stream has ended. */
  async read(): Promise<SessionResponse[] | Setback> {
    const line = await readLine<{ channel?: string; responses?: SessionResponse[] }>(this.lines);
    if (line.kind !== "line") return line;
    this.#id ||= line.message.channel ?? "";
    return line.message.responses ?? [];
  }

  send(command: Command): void {
    this.#unconfirmed.push(command);
    void this.#flush();
  }

  /** Returns whether the member of this channel has a quorum. Through a proxy nothing else shows that. */
  async probe(signal: Stop): Promise<boolean> {
    return (await this.#post({ probe: true }, signal))?.kind === "answer";
  }

  async #flush(): Promise<void> {
    if (this.#isSending) return;
    this.#isSending = true;
    // The commands of one event go together.
    await Promise.resolve();
    while (this.#unconfirmed.length > 0) {
      const commands = this.#nextBatch();
      const verdict = await this.#post({ offset: this.#offset, commands }, this.over);
      if (!verdict) return;
      if (verdict.kind !== "answer") return this.onBlocked(verdict, commands);
      this.#unconfirmed.splice(0, commands.length);
      this.#offset += commands.length;
    }
    this.#isSending = false;
  }

  #nextBatch(): Command[] {
    const batch: Command[] = [];
    let bytes = 0;
    for (const command of this.#unconfirmed) {
      bytes += JSON.stringify(command).length;
      if (batch.length === MAX_COMMANDS || (batch.length > 0 && bytes > MAX_BYTES)) break;
      batch.push(command);
    }
    return batch;
  }

  /**
   * Repeats a Send until it has passed or never can. Returns nothing if it is given up.
   *
   * A late one gets a copy beside it, which a proxy gives to another member.
   */
  async #post(fields: object, signal: Stop): Promise<Verdict | undefined> {
    const { clock } = this.network;
    const request = { path: "/holdfast.v1.Channels/Send", body: { channel: this.#id, ...fields } };
    const [over, forget] = anyOf(signal, this.over);
    const began = clock.now();
    let result: Verdict | undefined;
    let [copies, failures, delayMs] = [0, 0, CHECK_MS];
    const attempt = async (ended: Stop) => {
      copies++;
      const verdict = await this.caller.exchange(this.openWay(), request, over);
      copies--;
      if (isConclusive(verdict) && !over.aborted) {
        result = verdict;
        over.abort();
      }
      ended.abort();
    };
    while (!over.aborted) {
      const [ended, forgetEnd] = anyOf(over);
      if (copies < MAX_COPIES) void attempt(ended);
      await pauseUntil(clock, clock.now() + delayMs, ended);
      forgetEnd();
      if (!ended.aborted) delayMs *= 2;
      else if (!over.aborted && failures++ > 0) {
        await pauseUntil(clock, clock.now() + callPause(clock.now() - began), over);
      }
    }
    forget();
    return result;
  }

  openWay(): Link {
    const { endpoint, connection } = this.#way;
    if (connection.isOpen) return this.#way;
    connection.retire();
    this.#way = linkOf(endpoint, this.network.dial(endpoint, connection.address));
    return this.#way;
  }
}

function isConclusive(verdict: Verdict): boolean {
  if (verdict.kind === "answer" || verdict.reason === "SUPERSEDED") return true;
  if (verdict.kind === "failure") return false;
  return verdict.reason === TOO_LARGE || verdict.error instanceof InvalidArgument;
}
