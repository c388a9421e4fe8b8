// Connections in HTTP/2, with or without TLS. A member and the proxies before it speak that on the
// same port as gRPC, so the endpoints are those of all other clients.

import { once } from "node:events";
import { type ClientHttp2Session, type ClientHttp2Stream, connect, constants } from "node:http2";
import { connect as connectPlain, isIP, type LookupFunction, type Socket } from "node:net";
import { connect as connectTls, type SecureContext } from "node:tls";
import { deferred } from "../clock.js";
import { messageOf } from "../errors.js";
import { onAbort, Stop, unlessAborted } from "../stop.js";
import { checkMember } from "./identity.js";
import { Name } from "./name.js";
import {
  type Body,
  type Connection,
  type Dial,
  isJson,
  type Lines,
  type Names,
  NotSent,
  type Request,
  type Response,
} from "./wire.js";

/** The kernel's own retransmissions are too far apart. */
const TCP_CONNECT_MS = 2_000;
/** nginx allows 128 on a connection, and each watch keeps one open. */
const MAX_STREAMS = 100;
const MAX_RESPONSE_BYTES = 64 << 20;
/** Node refuses new streams while more megabytes than this wait to be sent. */
const MAX_SESSION_MB = 1024;
/** With the default of 64 KiB, a large response would take a round trip for each such part. */
const WINDOW_BYTES = 1 << 20;
const NEWLINE = 0x0a;
const MAX_SHOWN_CHARS = 200;
const UNTRUSTED = /^(UNABLE_TO_(GET|VERIFY)|SELF_SIGNED|DEPTH_ZERO_SELF_SIGNED)/;

type Open = (signal: AbortSignal) => Promise<Socket>;

interface Host {
  name: Name;
  open(signal: AbortSignal, address?: string): Promise<Socket>;
}

export function dialer(trust: () => Promise<SecureContext>): { dial: Dial; names: Names } {
  const hosts = new Map<string, Host>();
  function host(endpoint: string): Host {
    const known = hosts.get(endpoint) ?? hostOf(endpoint, trust);
    hosts.set(endpoint, known);
    return known;
  }
  const known = (endpoint: string) => host(endpoint).name.known.map((it) => it.address);
  async function lookUp(endpoint: string): Promise<string[]> {
    // A connection to that name reports the failure.
    await Promise.allSettled([host(endpoint).name.resolve()]);
    return known(endpoint);
  }
  const dial: Dial = (endpoint, address) =>
    new Pool(endpoint, (signal) => host(endpoint).open(signal, address));
  return { dial, names: { known, lookUp } };
}

/** Successive sockets begin with successive addresses of the host's name. */
function hostOf(endpoint: string, trust: () => Promise<SecureContext>): Host {
  const url = new URL(endpoint);
  const host = url.hostname.replace(/^\[|\]$/g, "");
  const port = Number(endpoint.slice(endpoint.lastIndexOf(":") + 1));
  const name = new Name(host);
  let turn = Math.floor(Math.random() * 2 ** 16);
  const open: Host["open"] = async (signal, address) => {
    const addresses = await name.resolve();
    const secureContext = url.protocol === "https:" ? await trust() : undefined;
    signal.throwIfAborted();
    if (address)
      turn = Math.max(
        addresses.findIndex((it) => it.address === address),
        0,
      );
    const first = turn++ % addresses.length;
    const ordered = address
      ? [{ address, family: isIP(address) }]
      : [...addresses.slice(first), ...addresses.slice(0, first)];
    const known: LookupFunction = (_host, _options, done) => setImmediate(done, null, ordered);
    const families = { autoSelectFamily: true, autoSelectFamilyAttemptTimeout: TCP_CONNECT_MS };
    const target = { host, port, lookup: known, ...families };
    const servername = isIP(host) ? undefined : host;
    const socket = secureContext
      ? connectTls({
          ...target,
          servername,
          secureContext,
          ALPNProtocols: ["h2"],
          checkServerIdentity: checkMember,
        })
      : connectPlain(target);
    const timer = setTimeout(() => {
      if (socket.connecting) socket.destroy(new Error("the connection is not accepted in time"));
    }, TCP_CONNECT_MS * ordered.length);
    try {
      await once(socket, secureContext ? "secureConnect" : "connect", { signal });
      name.isReachable = true;
      return socket.setNoDelay();
    } catch (error) {
      socket.destroy();
      // Only a socket that could use all addresses shows that they are out of date.
      if (!address && !signal.aborted) name.isReachable = false;
      if (!UNTRUSTED.test((error as NodeJS.ErrnoException).code ?? "")) throw error;
      throw new Error(`${messageOf(error)}: pass the members' CA as cacert, or set ETCDCTL_CACERT`);
    } finally {
      clearTimeout(timer);
    }
  };
  return { name, open };
}

/** As many sessions with one endpoint as its open requests need. */
class Pool implements Connection {
  readonly #sessions: Session[] = [];
  #isRetired = false;

  constructor(
    private readonly endpoint: string,
    private readonly open: Open,
  ) {}

  get address(): string | undefined {
    return this.#sessions[0]?.address;
  }

  get unansweredBytes(): number {
    return this.#sessions.reduce((sum, it) => sum + it.unansweredBytes, 0);
  }

  get receivedBytes(): number {
    return this.#sessions.reduce((sum, it) => sum + it.receivedBytes, 0);
  }

  get isOpen(): boolean {
    return !this.#isRetired && this.#sessions.every((it) => it.isOpen);
  }

  async send(request: Request, signal: Stop): Promise<Response> {
    if (!this.isOpen) throw new NotSent("the connection is closed");
    const session = this.#withRoom();
    session.streams++;
    return session.send(request, signal, () => {
      session.streams--;
      if (this.#isRetired) this.retire();
    });
  }

  async ready(): Promise<unknown> {
    if (!this.isOpen) throw new NotSent("the connection is closed");
    return this.#withRoom().ready;
  }

  retire(): void {
    this.#isRetired = true;
    for (const session of this.#sessions) if (session.streams === 0) session.destroy();
  }

  #withRoom(): Session {
    const free = this.#sessions.find((it) => it.streams < MAX_STREAMS);
    if (free) return free;
    const session = new Session(this.endpoint, this.open);
    this.#sessions.push(session);
    return session;
  }
}

class Session {
  streams = 0;
  receivedBytes = 0;
  unansweredBytes = 0;
  isOpen = true;
  address?: string;
  readonly #destroyed = new AbortController();
  readonly #session: Promise<ClientHttp2Session>;
  /** The kernel accepts a connection even for a member that hangs, so this waits for its settings. */
  readonly ready: Promise<unknown>;
  #socket?: Socket;
  #goaway?: { code: number; lastStream: number };

  constructor(endpoint: string, open: Open) {
    const close = () => {
      this.isOpen = false;
    };
    this.#session = open(this.#destroyed.signal).then((socket) => {
      this.#socket = socket;
      this.address = socket.remoteAddress;
      const session = connect(endpoint, {
        createConnection: () => socket,
        maxSessionMemory: MAX_SESSION_MB,
        settings: { initialWindowSize: WINDOW_BYTES },
      });
      session.once("connect", () => session.setLocalWindowSize(WINDOW_BYTES));
      session.on("goaway", (code, lastStream) => {
        this.#goaway = { code, lastStream };
      });
      // The streams receive the error too.
      return session.on("error", close).on("goaway", close).on("close", close);
    });
    this.ready = this.#session.then((session) => {
      const { promise, resolve, reject } = deferred<unknown>();
      session.once("remoteSettings", resolve).once("error", reject);
      session.once("close", () => reject(new Error("the connection has broken")));
      return promise;
    });
    this.ready.catch(close);
  }

  /** `onEnd` is called once, when the request has ended or its lines are closed. */
  async send(request: Request, signal: Stop, onEnd: () => void): Promise<Response> {
    const { path, body, headers, isStream = false } = request;
    const text = body && JSON.stringify(body);
    const head = { ":method": "POST", ":path": path, "content-type": "application/json" };
    let stream: ClientHttp2Stream;
    try {
      const session = await unlessAborted(this.#session, signal);
      signal.throwIfAborted();
      stream = session.request({ ...head, ...headers });
    } catch (error) {
      onEnd();
      throw new NotSent(messageOf(error));
    }
    const ended = new Stop();
    onAbort(ended, () => {
      // A complete exchange closes by itself. A reset would cost a packet, and proxies limit them.
      if (!(stream.readableEnded && stream.writableFinished)) {
        stream.close(constants.NGHTTP2_CANCEL);
        // A stream with unread data would stay open.
        stream.destroy();
      }
      onEnd();
    });
    const reading = read(stream, isStream ? ended : undefined, this);
    stream.end(text);
    this.unansweredBytes += text?.length ?? 0;
    let response: Response | undefined;
    try {
      response = await unlessAborted(reading, signal);
      return response;
    } finally {
      this.unansweredBytes -= text?.length ?? 0;
      if (!response?.lines) ended.abort();
    }
  }

  /** Whether HTTP/2 promises that `stream` was not processed. */
  hasRefused({ id = 0, rstCode }: ClientHttp2Stream): boolean {
    if (this.#goaway && id > this.#goaway.lastStream) return true;
    // Node gives all streams the code of a GOAWAY, which says nothing about them.
    return rstCode === constants.NGHTTP2_REFUSED_STREAM && rstCode !== this.#goaway?.code;
  }

  /** A graceful close would wait for a member that hangs. */
  destroy(): void {
    this.#destroyed.abort();
    this.#socket?.destroy();
  }
}

/** With `ended`, a success is a stream of lines, and closing those aborts that. */
function read(
  stream: ClientHttp2Stream,
  ended: Stop | undefined,
  session: Session,
): Promise<Response> {
  const { promise, resolve, reject } = deferred<Response>();
  const chunks: Buffer[] = [];
  let [bytes, hasResponse] = [0, false];
  const fail = (error: Error) => {
    reject(!hasResponse && session.hasRefused(stream) ? new NotSent(error.message) : error);
  };
  stream.on("error", fail);
  const onClose = () => fail(new Error("the connection has broken"));
  stream.on("close", onClose);
  stream.on("response", (headers) => {
    hasResponse = true;
    if (ended && headers[":status"] === 200 && isJson(headers)) {
      resolve({ status: 200, headers, body: {}, lines: linesOf(stream, ended, session) });
      return;
    }
    stream.on("data", (chunk: Buffer) => {
      bytes += chunk.length;
      if (headers[":status"] === 200) session.receivedBytes += chunk.length;
      if (bytes <= MAX_RESPONSE_BYTES) chunks.push(chunk);
      else reject(new Error(`the response exceeds ${MAX_RESPONSE_BYTES} bytes`));
    });
    stream.on("end", () => {
      stream.off("close", onClose);
      try {
        const body = parse(Buffer.concat(chunks).toString(), headers);
        resolve({ status: headers[":status"] ?? 0, headers, body });
      } catch (error) {
        reject(new Error(`the response is incomplete: ${messageOf(error)}`));
      }
    });
  });
  return promise;
}

/** It reads only on demand, so what a slow reader has not asked for stays with the member. */
function linesOf(stream: ClientHttp2Stream, ended: Stop, session: Session): Lines {
  async function* split(): AsyncGenerator<Body, undefined> {
    let [parts, lineBytes] = [[] as Buffer[], 0];
    for await (let chunk of stream as AsyncIterable<Buffer>) {
      lines.bytes += chunk.length;
      session.receivedBytes += chunk.length;
      for (let end = chunk.indexOf(NEWLINE); end >= 0; end = chunk.indexOf(NEWLINE)) {
        const line = Buffer.concat([...parts, chunk.subarray(0, end)]).toString();
        [parts, lineBytes, chunk] = [[], 0, chunk.subarray(end + 1)];
        if (line.trim()) yield { ...JSON.parse(line) };
      }
      parts.push(chunk);
      lineBytes += chunk.length;
      if (lineBytes > MAX_RESPONSE_BYTES)
        throw new Error(`a line exceeds ${MAX_RESPONSE_BYTES} bytes`);
    }
  }
  const all = split();
  const lines = {
    bytes: 0,
    next: async () => (await all.next()).value,
    close: () => ended.abort(),
  };
  return lines;
}

function parse(text: string, headers: Response["headers"]): Body {
  if (isJson(headers)) return { ...JSON.parse(text) };
  return { message: text.slice(0, MAX_SHOWN_CHARS).trim() || undefined };
}
