// Looks up one host name, without letting a silent name server delay the exit of the process.
//
// Only getaddrinfo knows the hosts file and the search domains. But it cannot be cancelled, and
// neither the worker nor the process can end while it runs. So a name that has working addresses is
// looked up again only after the name server has answered a question that can be cancelled.
//
// That question lacks the search domains, so a healthy server may never answer it, as in a network
// without an upstream server. Silence therefore counts only after an earlier answer.

import type { LookupAddress } from "node:dns";
import { lookup, Resolver, TIMEOUT } from "node:dns/promises";
import { isIP } from "node:net";
import { lastKnown } from "./files.js";

const PROBE_MS = 2_000;

export class Name {
  /** The latest answer. */
  known: LookupAddress[] = [];
  /** Whether the latest connection has reached one of those addresses. */
  isReachable = true;
  /** Returns new addresses, or the known ones if the look-up fails or is slow. */
  readonly resolve = lastKnown(() => this.#lookUp());
  #hasServerAnswered = false;

  constructor(private readonly host: string) {}

  async #lookUp(): Promise<LookupAddress[]> {
    const isLocal = isIP(this.host) !== 0 || this.host === "localhost";
    const canWait = this.#hasServerAnswered && this.known.length > 0;
    const isSilent = !isLocal && this.isReachable && this.#isServerSilent();
    if (canWait && (await isSilent)) return this.known;
    this.known = await lookup(this.host, { all: true });
    return this.known;
  }

  /** Any answer or refusal will do. It never rejects. */
  async #isServerSilent(): Promise<boolean> {
    try {
      await new Resolver({ timeout: PROBE_MS, tries: 1 }).resolve4(this.host);
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === TIMEOUT) return true;
    }
    this.#hasServerAnswered = true;
    return false;
  }
}
