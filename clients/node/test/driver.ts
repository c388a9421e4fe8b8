// The driver for tests/clients, whose README describes its commands and events.

import { readFileSync } from "node:fs";
import { syncBuiltinESMExports } from "node:module";
import os from "node:os";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import threads from "node:worker_threads";
import { deferred } from "../src/clock.js";
import {
  type Attempt,
  type Client,
  createClient,
  type Holder,
  HoldfastError,
  type Holding,
  type LockEvent,
  type Shard,
  type Snapshot,
  type Values,
} from "../src/index.js";
import { onAbort } from "../src/stop.js";

interface Command {
  do: string;
  id: string;
  hold?: string;
  name: string;
  key: string;
  value: string;
  expected: string | null;
  changes: Values;
  expect?: Values;
  force?: boolean;
  hex?: boolean;
  quiet?: boolean;
  run: string;
  detail?: string;
  label?: string;
  hook?: { label?: string; fail?: boolean };
  owner: string;
  member: string;
  count: number;
  seconds?: number;
  wants: { name: string; kind: string; limit?: number; weight?: number }[];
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
  abort?: boolean;
  then_once?: string;
  then_put?: string;
  fail?: boolean;
  fail_until?: number;
}

/** The suite runs on busy machines. */
const TIMEOUT_SECONDS = 30;
const SUSPENDED_SECONDS = Number(process.env.HOLDFAST_DRIVER_SUSPENDED ?? 0);

const calls = new Map<string, Call>();
/** The seconds by which the library's clock is ahead, in both threads. */
const jumped: [number] & Float64Array = new Float64Array(new SharedArrayBuffer(8)) as never;
let client: Client;

const { uptime } = os;
os.uptime = () => uptime() + jumped[0];
threads.Worker = class extends threads.Worker {
  constructor(_source: string | URL, options?: threads.WorkerOptions) {
    const source = readFileSync(new URL("driven-worker.txt", import.meta.url), "utf8");
    const defect = process.env.HOLDFAST_CLIENT_DEFECT;
    super(source, { ...options, workerData: { ...options?.workerData, jumped, defect } });
  }
};
syncBuiltinESMExports();

const ms = (seconds?: number) => (seconds === undefined ? undefined : seconds * 1000);

const now = () => Number(process.hrtime.bigint()) / 1e9 + SUSPENDED_SECONDS;

function emit(id: string, event: string, fields: object = {}): void {
  process.stdout.write(`${JSON.stringify({ id, event, at: now(), ...fields })}\n`);
}

function hookOf({ label, fail }: NonNullable<Command["hook"]>): (event: LockEvent) => void {
  return (event) => {
    const { phase, names, kind, outcome = null, token = null, obstacle } = event;
    if (phase === "requested" && label) event.label ||= label;
    const fields = {
      ...{ phase, names, kind, label: event.label, outcome, token },
      ...{ waited: event.waitedMs / 1000, held: event.heldMs / 1000 },
      obstacle: obstacle ? { name: obstacle.name, ...obstacle.holder } : null,
    };
    // The work's `stopped` is printed as late, and must come first.
    if (phase === "held") process.nextTick(emit, "hook", "hook", fields);
    else emit("hook", "hook", fields);
    if (fail) throw new Error("the hook has failed");
  };
}

class Call {
  readonly cancellation = new AbortController();
  /** Wakes each running work. */
  readonly #wakers = new Set<() => void>();
  /** A release that comes before the work is kept for it. */
  #isReleased = false;
  guard?: Holding;

  constructor(readonly command: Command) {}

  release(): void {
    this.#isReleased = this.#wakers.size === 0;
    for (const wake of this.#wakers) wake();
  }

  work = async (guard: Holding & Partial<Attempt & Shard>): Promise<void> => {
    const { id, linger, abort, detail, fail, fail_until = 0 } = this.command;
    const { token, attempt = 0 } = guard;
    const shard = this.command.do === "shards" ? { shard: guard.number } : {};
    const places = [...guard.places].map(([name, { slot, floor }]) => ({ name, slot, floor }));
    this.guard = guard;
    if (detail) guard.setDetail?.(detail);
    emit(id, "granted", { token, places, run: guard.id, attempt, ...shard });
    guard.asked.then((ask) => emit(id, "asked", ask));
    const { promise, resolve } = deferred<void>();
    this.#wakers.add(resolve);
    const forget = onAbort(guard.signal, () => {
      if (abort) emit(id, "aborted");
      emit(id, "cancelled", shard);
      if (!linger) resolve();
    });
    if (!this.#isReleased) await promise;
    this.#isReleased = false;
    this.#wakers.delete(resolve);
    try {
      if (!guard.signal.aborted) await this.#nest(guard);
    } finally {
      forget();
      // The suite may act on this at once, so it is printed when the library has noted the end.
      const at = now();
      process.nextTick(emit, id, "stopped", { token, at, ...shard });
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
      const { message, holder } = error as Error & { holder?: Holder };
      const details = { message, holder, holder_label: holder?.label ?? null };
      emit(id, "done", { error: isCancelled ? "cancelled" : code || "other", ...details });
    }
  }

  async #nest(guard: Holding): Promise<void> {
    const { then, then_once, then_put } = this.command;
    if (then_put) await guard.put(then_put, "v");
    if (then) await client.lock(then, () => {});
    const failing = () => Promise.reject(new Error("the work has failed"));
    if (then_once) await client.once(then_once, "1", { retryPauseMs: 600_000 }, failing);
  }

  #text(bytes?: Buffer | null): string | null {
    return bytes?.toString(this.command.hex ? "hex" : "utf8") ?? null;
  }

  #texts(values: ReadonlyMap<string, Buffer | null>): object | undefined {
    if (this.command.quiet) return undefined;
    return Object.fromEntries([...values].map(([key, value]) => [key, this.#text(value)]));
  }

  #report({ values, revision, stale }: Snapshot, more: object = {}): void {
    const fields = { count: values.size, revision, stale, values: this.#texts(values), ...more };
    emit(this.command.id, "update", fields);
  }

  async #perform(command: Command): Promise<unknown> {
    const { name, key, member, count, label } = command;
    const value = command.hex && command.value ? Buffer.from(command.value, "hex") : command.value;
    const options = { signal: this.cancellation.signal, waitMs: ms(command.wait), label };
    const guard = calls.get(command.hold ?? "")?.guard as Holding;
    const keys = command.hold ? guard : client;
    switch (command.do) {
      case "connect":
        client = createClient({
          owner: command.owner,
          ttlMs: ms(command.ttl),
          graceMs: ms(command.grace),
          watchdogMs: ms(command.watchdog),
          timeoutMs: ms(command.timeout ?? TIMEOUT_SECONDS),
          onEvent: (event, text) => emit("log", event, { text }),
          onLock: command.hook && hookOf(command.hook),
          verbose: true,
        });
        return {};
      case "acquire": {
        const wants = command.wants.map(({ kind, ...want }) =>
          kind === "read" ? ({ ...want, mode: "shared" } as const) : want,
        );
        return client.lock(wants, { ...options, value }, this.work);
      }
      case "once": {
        const attempts = command.unlimited ? Infinity : command.attempts;
        const times = { retentionMs: ms(command.retention), retryPauseMs: ms(command.retry_pause) };
        return client.once(name, command.run, { ...options, ...times, attempts }, this.work);
      }
      case "lead":
        return client.lead(name, { ...options, value }, this.work);
      case "shards":
        return client.shards(name, { ...options, member, count }, this.work);
      case "group":
        for await (const members of await client.group(name, { ...options, member })) {
          emit(command.id, "members", { members });
        }
        return {};
      case "observe":
        for await (const it of client.observe(name, options)) {
          emit(command.id, "leader", { value: this.#text(it?.bytes), token: it?.token ?? null });
        }
        return {};
      case "watch":
        for await (const update of client.watch(key, options)) {
          this.#report(update, { changes: this.#texts(update.changes) });
          if (command.seconds) await sleep(ms(command.seconds));
          command.seconds = 0;
        }
        return {};
      case "view": {
        const view = await client.view(key, options);
        const [first, began] = [view.snapshot().values, performance.now()];
        const reads = Array.from({ length: count ?? 0 }, () => view.snapshot().values);
        const copies = reads.filter((it) => it !== first).length;
        emit(command.id, "loaded", { copies, seconds: (performance.now() - began) / 1000 });
        for await (const snapshot of view) {
          if (command.seconds) await sleep(ms(command.seconds));
          this.#report(snapshot);
        }
        return {};
      }
      case "leader":
        return (await client.leader(name)) ?? { value: null, token: null };
      case "queue": {
        const { holders, waiters } = await client.queue(name);
        return { holders: holders.map((it) => it.owner), waiters: waiters.map((it) => it.owner) };
      }
      case "members":
        return { result: await client.members(name) };
      case "valid":
        return { valid: !guard.signal.aborted };
      case "progress":
        return guard.progress();
      case "get":
        return { value: this.#text(await keys.get(key)) };
      case "put":
        return keys.put(key, value);
      case "delete":
        return { result: await keys.delete(key) };
      case "transact":
        return { result: await keys.transact(command.changes, { expect: command.expect }) };
      case "compare_and_swap":
        return { result: await keys.compareAndSwap(key, command.expected, value) };
      case "list": {
        const values = await client.list(key);
        return { count: values.size, values: this.#texts(values) };
      }
      case "delete_prefix":
        return { result: await client.deletePrefix(key, { force: command.force }) };
      case "publish":
        return client.publish(key, value);
      case "proclaim":
        return guard.proclaim(value);
      case "downgrade":
        return guard.downgrade();
      case "wait_released":
        return guard.released();
      case "status":
        return { result: client.status().connected };
      case "set_endpoints":
        return client.setEndpoints(command.value);
      case "set_login":
        return client.setLogin(name, command.value);
      case "chdir":
        return process.chdir(name);
      case "jump":
        jumped[0] += command.seconds ?? 0;
        return {};
      case "block":
        Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms(command.seconds));
        return {};
      case "close":
        return client.close({ drainMs: ms(command.drain) });
      default:
        throw new Error(`this driver lacks the command ${command.do}`);
    }
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const command: Command = JSON.parse(line);
  if (command.do === "release") calls.get(command.id)?.release();
  else if (command.do === "cancel") calls.get(command.id)?.cancellation.abort();
  else {
    const call = new Call(command);
    calls.set(command.id, call);
    void call.run();
  }
}
process.exit();
