// Connections in HTTP/2, with or without TLS. A member and the proxies before it speak that on the
// same port as gRPC, so the endpoints are those of all other clients.

import { once } from "node:events";
import { type ClientHttp2Session, type ClientHttp2Stream, connect, constants } from "node:http2";
import { connect as connectPlain, isIP, type LookupFunction, type Socket } from "node:net";
import { connect as connectTls, type SecureContext } from "node:tls";
import { deferred } from "../clock.js";
import { messageOf } from "../errors.js";
import { type Stop, unlessAborted } from "../stop.js";
import { Name } from "./name.js";
import {
  type Body,
  type Connection,
  type Dial,
  type Names,
  NotSent,
  type Request,
  type Response,
} from "./wire.js";

/** The kernel's own retransmissions are too far apart. */
const TCP_CONNECT_MS = 2_000;
/** nginx allows 128 on a connection, and each waiter keeps one open. */
const MAX_STREAMS = 100;
const MAX_RESPONSE_BYTES = 64 << 20;
const MAX_SHOWN_CHARS = 200;
const UNTRUSTED = /^(UNABLE_TO_(GET|VERIFY)|SELF_SIGNED|DEPTH_ZERO_SELF_SIGNED)/;

type Open = (signal: AbortSignal) => Promise<Socket>;

interface Host {
  name: Name;
  open(signal: AbortSignal, address?: string): Promise<Socket>;
}

export function dialer(
  endpoints: string[],
  trust: () => Promise<SecureContext>,
): { dial: Dial; names: Names } {
  const hosts = new Map(endpoints.map((it) => [it, hostOf(it, trust)]));
  const host = (endpoint: string) => hosts.get(endpoint) as Host;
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
      ? connectTls({ ...target, servername, secureContext, ALPNProtocols: ["h2"] })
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

  get isOpen(): boolean {
    return !this.#isRetired && this.#sessions.every((it) => it.isOpen);
  }

  async send(request: Request, signal: Stop): Promise<Response> {
    if (!this.isOpen) throw new NotSent("the connection is closed");
    let session = this.#sessions.find((it) => it.streams < MAX_STREAMS);
    if (!session) {
      session = new Session(this.endpoint, this.open);
      this.#sessions.push(session);
    }
    session.streams++;
    try {
      return await session.send(request, signal);
    } finally {
      session.streams--;
      if (this.#isRetired) this.retire();
    }
  }

  retire(): void {
    this.#isRetired = true;
    for (const session of this.#sessions) if (session.streams === 0) session.destroy();
  }
}

class Session {
  streams = 0;
  isOpen = true;
  address?: string;
  readonly #destroyed = new AbortController();
  readonly #session: Promise<ClientHttp2Session>;
  #socket?: Socket;

  constructor(endpoint: string, open: Open) {
    const close = () => {
      this.isOpen = false;
    };
    this.#session = open(this.#destroyed.signal).then((socket) => {
      this.#socket = socket;
      this.address = socket.remoteAddress;
      const session = connect(endpoint, { createConnection: () => socket });
      // The streams receive the error too.
      return session.on("error", close).on("goaway", close).on("close", close);
    });
    this.#session.catch(close);
  }

  async send({ path, body, headers }: Request, signal: Stop): Promise<Response> {
    const text = body && JSON.stringify(body);
    const head = { ":method": "POST", ":path": path, "content-type": "application/json" };
    let stream: ClientHttp2Stream;
    try {
      const session = await unlessAborted(this.#session, signal);
      signal.throwIfAborted();
      stream = session.request({ ...head, ...headers });
    } catch (error) {
      throw new NotSent(messageOf(error));
    }
    const response = read(stream);
    stream.end(text);
    return unlessAborted(response, signal).finally(() => stream.close(constants.NGHTTP2_CANCEL));
  }

  /** A graceful close would wait for a member that hangs. */
  destroy(): void {
    this.#destroyed.abort();
    this.#socket?.destroy();
  }
}

function read(stream: ClientHttp2Stream): Promise<Response> {
  const { promise, resolve, reject } = deferred<Response>();
  const chunks: Buffer[] = [];
  let bytes = 0;
  const fail = (error: Error) => {
    const isRefused = stream.rstCode === constants.NGHTTP2_REFUSED_STREAM;
    reject(isRefused ? new NotSent(error.message) : error);
  };
  stream.on("error", fail);
  const onClose = () => fail(new Error("the connection has broken"));
  stream.on("close", onClose);
  stream.on("data", (chunk: Buffer) => {
    bytes += chunk.length;
    if (bytes <= MAX_RESPONSE_BYTES) chunks.push(chunk);
    else reject(new Error(`the response exceeds ${MAX_RESPONSE_BYTES} bytes`));
  });
  stream.on("response", (headers) => {
    stream.on("end", () => {
      stream.off("close", onClose);
      try {
        const body = parse(Buffer.concat(chunks).toString(), headers["content-type"]);
        resolve({ status: headers[":status"] ?? 0, headers, body });
      } catch (error) {
        reject(new Error(`the response is incomplete: ${messageOf(error)}`));
      }
    });
  });
  return promise;
}

function parse(text: string, type = ""): Body {
  if (type.startsWith("application/json")) return { ...JSON.parse(text) };
  return { message: text.slice(0, MAX_SHOWN_CHARS).trim() || undefined };
}
