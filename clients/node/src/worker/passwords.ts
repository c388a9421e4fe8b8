// Which password to send while a password file and the cluster change. This file has no I/O.

import type { Log } from "../messages.js";

export const MAX_FILE_BYTES = 64 << 10;
/** No event of a file system covers all ways to replace a file, so it is read this often. */
export const PASSWORD_INTERVAL_MS = 2_000;
const LINE_BREAKS = Buffer.from("\r\n");
/** A refused password costs a member a hash, so its tries slow down. */
const RETRY_MS = { first: 1_000, last: 30_000 };

/** Returns the first line of a password file, or throws. */
export function parsePassword(bytes: Uint8Array): string {
  const end = bytes.findIndex((byte) => LINE_BREAKS.includes(byte));
  if (end < 0 && bytes.length >= MAX_FILE_BYTES) {
    throw new Error("its first line is too long; check that this is the right file");
  }
  const line = decode(end < 0 ? bytes : bytes.subarray(0, end));
  // UTF-16 without a byte order mark is often valid UTF-8, and would become a wrong password.
  if (line.includes("\0")) {
    throw new Error("its first line has a NUL character; save the file in UTF-8");
  }
  if (!line) throw new Error("its first line is empty; put the password there");
  return line;
}

/** It drops a byte order mark. */
function decode(line: Uint8Array): string {
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(line);
  } catch {
    throw new Error("its first line is not valid UTF-8; save the file in UTF-8");
  }
}

export class Passwords {
  #newest: string;
  #working?: string;
  #retryAt = 0;
  #retryMs = RETRY_MS.first;
  #refusedSince?: number;

  /** `lagMs` is how long a file may lag behind the cluster. It is 0 without a file. */
  constructor(
    password: string,
    private readonly lagMs: number,
    private readonly log: Log,
  ) {
    this.#newest = password;
  }

  update(password: string): void {
    if (password === this.#newest) return;
    this.#newest = password;
    this.#retryAt = 0;
    this.#retryMs = RETRY_MS.first;
  }

  /** The forms of a new password, if it is time to try that. */
  untried(now: number): string[] {
    const candidates = this.candidates(now);
    if (this.#working === undefined || candidates[0] === this.#working) return [];
    return candidates.filter((it) => it !== this.#working);
  }

  /** The passwords for one login, in the order in which to try them. */
  candidates(now: number): string[] {
    const fresh = this.#fresh();
    if (this.#working === undefined) return fresh;
    const isFirst = fresh.includes(this.#working) || now < this.#retryAt;
    return [...new Set(isFirst ? [this.#working, ...fresh] : [...fresh, this.#working])];
  }

  noteAccepted(password: string): void {
    this.#refusedSince = undefined;
    // A slow request with the old password must not displace the new one.
    if (this.#fresh().includes(password) || this.#working === undefined) this.#working = password;
  }

  noteRefused(password: string, now: number): void {
    if (password !== this.#newest || this.#working === undefined || this.lagMs === 0) return;
    if (now < this.#retryAt) return;
    if (this.#retryAt === 0) this.log("password_file", "the cluster refuses the file's password");
    this.#retryAt = now + this.#retryMs;
    this.#retryMs = Math.min(2 * this.#retryMs, RETRY_MS.last);
  }

  /** Whether all candidates were refused, and it is too early to try them again. */
  isLockedOut(now: number): boolean {
    return this.#refusedSince !== undefined && now < this.#retryAt;
  }

  /** All candidates were refused. Returns whether the file may still catch up. */
  mayRecover(now: number): boolean {
    this.#refusedSince ??= now;
    return this.#working !== undefined && now < this.#refusedSince + this.lagMs;
  }

  #fresh(): string[] {
    const trimmed = this.lagMs > 0 ? this.#newest.replace(/[ \t]+$/, "") : this.#newest;
    return [...new Set([this.#newest, trimmed])];
  }
}
