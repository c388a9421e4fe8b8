// The driver for tests/clients, whose README describes its commands and events.

import { createInterface } from "node:readline";
import { deferred } from "../src/clock.js";
import {
  type Attempt,
  type Client,
  connect,
  type Guard,
  HoldfastError,
  type Term,
} from "../src/index.js";
import { onAbort } from "../src/stop.js";

interface Command {
  do: string;
  id: string;
  hold?: string;
  name: string;
  key: string;
  value: string;
  run: string;
  detail?: string;
  owner: string;
  wants: [{ name: string; kind: string; limit?: number; weight?: number }];
  ttl?: number;
  grace?: number;
  timeout?: number;
  watchdog?: number;
  wait?: number;
  retention?: number;
  retry_pause?: number;
  attempts?: number;
  unlimited?: boolean;
  drain?: number;
  then?: string;
  linger?: boolean;
  then_once?: string;
  fail?: boolean;
  fail_until?: number;
}

/** The suite runs on busy machines. */
const TIMEOUT_SECONDS = 20;
const SUSPENDED_SECONDS = Number(process.env.HOLDFAST_DRIVER_SUSPENDED ?? 0);

const calls = new Map<string, Call>();
let client: Client;

const ms = (seconds?: number) => (seconds === undefined ? undefined : seconds * 1000);

function emit(id: string, event: string, fields: object = {}): void {
  const at = Number(process.hrtime.bigint()) / 1e9 + SUSPENDED_SECONDS;
  process.stdout.write(`${JSON.stringify({ id, event, at, ...fields })}\n`);
}

class Call {
  readonly cancellation = new AbortController();
  released = deferred<void>();
  guard?: Guard;

  constructor(readonly command: Command) {}

  work = async (guard: Guard & Partial<Attempt>): Promise<void> => {
    const { id, linger, then, then_once, fail, fail_until = 0 } = this.command;
    const { name, token, slot, floor, attempt = 0 } = guard;
    this.guard = guard;
    if (this.command.detail) guard.setDetail?.(this.command.detail);
    emit(id, "granted", { token, places: [{ name, slot, floor }], run: guard.id, attempt });
    guard.asked.then((ask) => emit(id, "asked", ask));
    const cancelled = deferred<void>();
    const forget = onAbort(guard.signal, () => {
      emit(id, "cancelled");
      if (!linger) cancelled.resolve();
    });
    await Promise.race([this.released.promise, cancelled.promise]);
    this.released = deferred();
    try {
      if (then && !guard.signal.aborted) await client.lock(then, () => {});
      if (then_once && !guard.signal.aborted) {
        const failing = () => Promise.reject(new Error("the work has failed"));
        await client.once(then_once, "1", { retryPauseMs: 600_000 }, failing);
      }
    } finally {
      forget();
      emit(id, "stopped", { token });
    }
    if (fail || attempt < fail_until) throw new Error("the work has failed");
  };

  async run(): Promise<void> {
    const { id } = this.command;
    try {
      emit(id, "done", (await this.#perform(this.command)) ?? {});
    } catch (error) {
      const isCancelled = error === this.cancellation.signal.reason;
      const code = error instanceof HoldfastError && error.code !== "refused" && error.code;
      const { message } = error as Error;
      emit(id, "done", { error: isCancelled ? "cancelled" : code || "other", message });
    }
  }

  async #perform(command: Command): Promise<unknown> {
    const { name, key, value } = command;
    const options = { signal: this.cancellation.signal, waitMs: ms(command.wait) };
    const guard = calls.get(command.hold ?? "")?.guard as Term;
    switch (command.do) {
      case "connect":
        client = await connect({
          owner: command.owner,
          ttlMs: ms(command.ttl),
          graceMs: ms(command.grace),
          watchdogMs: ms(command.watchdog),
          timeoutMs: ms(command.timeout ?? TIMEOUT_SECONDS),
          onEvent: (event, text) => emit("log", event, { text }),
        });
        return {};
      case "acquire": {
        const [{ name, kind, limit, weight }] = command.wants;
        const mode = kind === "read" ? "shared" : "exclusive";
        return client.lock(name, { ...options, mode, limit, weight }, this.work);
      }
      case "once": {
        const attempts = command.unlimited ? Infinity : command.attempts;
        const times = { retentionMs: ms(command.retention), retryPauseMs: ms(command.retry_pause) };
        return client.once(name, command.run, { ...options, ...times, attempts }, this.work);
      }
      case "lead":
        return client.lead(name, { ...options, value }, this.work);
      case "leader":
        return (await client.leader(name)) ?? { value: null, token: null };
      case "valid":
        return { valid: !guard.signal.aborted };
      case "progress":
        return guard.progress();
      case "get":
        return { value: (await (guard ?? client).get(key))?.toString() ?? null };
      case "put":
        return guard.put(key, value);
      case "delete":
        return { result: await guard.delete(key) };
      case "proclaim":
        return guard.proclaim(value);
      case "close":
        return client.close({ drainMs: ms(command.drain) });
      default:
        throw new Error(`this driver lacks the command ${command.do}`);
    }
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const command: Command = JSON.parse(line);
  if (command.do === "release") calls.get(command.id)?.released.resolve();
  else if (command.do === "cancel") calls.get(command.id)?.cancellation.abort();
  else {
    const call = new Call(command);
    calls.set(command.id, call);
    void call.run();
  }
}
process.exit();
