// A real, temporary member for the tests of an application.

import { type ChildProcessByStdio, spawn } from "node:child_process";
import { createInterface } from "node:readline";
import type { Readable, Writable } from "node:stream";
import { type Client, connect } from "./client.js";
import { messageOf, Refused, Unavailable } from "./errors.js";
import { registry } from "./redirect.js";
import { expect, type Options } from "./settings.js";
import { bytesOfKey } from "./text.js";

const CURE = "put the binary holdfast on the path, or name it in HOLDFAST_BIN";

export interface TestMemberOptions {
  /**
   * Until the member is closed, each new client of this process connects to it, whatever its
   * endpoints, and `ETCDCTL_ENDPOINTS` names it. The start fails if a client of another cluster is open.
   */
  isolate?: boolean;
}

/** A cluster of one, which has no files and ends with this process at the latest. */
export interface TestMember extends AsyncDisposable {
  /** Its URL. */
  readonly endpoint: string;
  /** Returns a client, which is closed with the member. */
  connect(options?: Options): Promise<Client>;
  /** Takes a lock from its holders, as an operator can. Rejects with `Refused` if it has none. */
  takeAway(name: string): Promise<void>;
  /** Closes all connections, and each new one until `resume()`. Leases continue to expire. */
  interrupt(): Promise<void>;
  resume(): Promise<void>;
  /** Closes the clients from `connect`, and ends the member. */
  close(): Promise<void>;
}

/** Starts the program in `HOLDFAST_BIN`, or else `holdfast` on the path. */
export async function startTestMember(options: TestMemberOptions = {}): Promise<TestMember> {
  const { members, clients } = registry();
  const foreign = [...clients.values()].flat().find((it) => !members.has(it));
  const cure = "close that client, and connect after the member has started";
  expect(!(options.isolate && foreign), `a client of ${foreign} is open: ${cure}`);
  const member = new Member(process.env.HOLDFAST_BIN || "holdfast");
  await member.start(options);
  return member;
}

class Member implements TestMember {
  endpoint = "";
  readonly #child: ChildProcessByStdio<Writable, Readable, null>;
  readonly #lines: AsyncIterator<string>;
  /** Resolves with the reason. */
  readonly #ended: Promise<string>;
  readonly #clients: Client[] = [];
  #closed?: Promise<void>;
  #restore = () => {};

  constructor(private readonly program: string) {
    this.#child = spawn(program, ["test-member"], { stdio: ["pipe", "pipe", "inherit"] });
    this.#ended = new Promise((resolve) => {
      this.#child.on("error", (error) => resolve(messageOf(error)));
      this.#child.on("close", (code, signal) => resolve(`it has ended with ${code ?? signal}`));
    });
    // A command to a member that has ended gets no answer, and fails for that.
    this.#child.stdin.on("error", () => {});
    this.#lines = createInterface(this.#child.stdout)[Symbol.asyncIterator]();
  }

  async start({ isolate }: TestMemberOptions): Promise<void> {
    this.endpoint = await this.#read();
    if (!this.endpoint) {
      throw new Unavailable(
        `${this.program} has not started a member: ${await this.#ended}; ${CURE}`,
      );
    }
    const { members, isolating } = registry();
    members.add(this.endpoint);
    if (!isolate) return;
    const before = process.env.ETCDCTL_ENDPOINTS;
    isolating.add(this.endpoint);
    process.env.ETCDCTL_ENDPOINTS = this.endpoint;
    this.#restore = () => {
      isolating.delete(this.endpoint);
      if (before === undefined) delete process.env.ETCDCTL_ENDPOINTS;
      else process.env.ETCDCTL_ENDPOINTS = before;
    };
  }

  async connect(options: Options = {}): Promise<Client> {
    const client = await connect({ ...options, endpoints: this.endpoint });
    this.#clients.push(client);
    return client;
  }

  takeAway(name: string): Promise<void> {
    return this.#command(`take ${bytesOfKey(name).toString("hex")}`);
  }

  interrupt(): Promise<void> {
    return this.#command("interrupt");
  }

  resume(): Promise<void> {
    return this.#command("resume");
  }

  close(): Promise<void> {
    this.#closed ??= this.#close();
    return this.#closed;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #close(): Promise<void> {
    try {
      if (this.#clients.length > 0) await this.resume();
      await Promise.all(this.#clients.map((it) => it.close({ drainMs: 0 })));
    } finally {
      this.#restore();
      registry().members.delete(this.endpoint);
      this.#child.stdin.end();
      await this.#ended;
    }
  }

  async #command(line: string): Promise<void> {
    this.#child.stdin.write(`${line}\n`);
    const answer = await this.#read();
    if (answer !== "ok") throw new Refused(answer || "the member has ended");
  }

  async #read(): Promise<string> {
    const ended = this.#ended.then(() => ({ value: undefined }));
    return (await Promise.race([this.#lines.next(), ended])).value ?? "";
  }
}
