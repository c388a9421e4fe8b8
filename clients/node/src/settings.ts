// The settings of a client, from options and from etcdctl's variables, and checks of arguments.

import { hostname } from "node:os";
import { resolve } from "node:path";
import { allowsPartialChains, listAuthorities } from "./authorities.js";
import { InvalidArgument } from "./errors.js";
import type { LockEvent } from "./hook.js";
import type { EventName } from "./messages.js";
import { describeNumber, hasKnownSecret, isPath } from "./secrets.js";

export interface Options {
  /** All members. Default `ETCDCTL_ENDPOINTS`, or else 127.0.0.1:2379. */
  endpoints?: string | readonly string[];
  /** The locks of a dead process are free after this time, in whole seconds. By default the cluster chooses. */
  ttlMs?: number;
  /** Work is told to stop this long before its lease can expire. Default a fifth of the TTL. */
  graceMs?: number;
  /** The time allowed to connect, to try a lock, or to read or write. Default 5,000. */
  timeoutMs?: number;
  /** Work that does not call `progress()` for this long loses its lock. */
  watchdogMs?: number;
  /** The name that others see. Default `HOST:PID`. */
  owner?: string;
  /** `NAME` or `NAME:PASSWORD`. Default `ETCDCTL_USER`. */
  user?: string;
  /** Default `ETCDCTL_PASSWORD`. */
  password?: string;
  /** Its first line is the password, which may change. Default `HOLDFAST_PASSWORD_FILE`. */
  passwordFile?: string;
  /** The path of a PEM file with the CAs to trust. Default `ETCDCTL_CACERT`, or the process's. */
  cacert?: string;
  /** The path of a PEM file with this client's certificate. Default `ETCDCTL_CERT`. */
  cert?: string;
  /** The path of a PEM file with its key. Default `ETCDCTL_KEY`. */
  key?: string;
  /** Prefers the first endpoint. Default: whether `HOLDFAST_ENDPOINT_ORDER` is `listed`. */
  listedOrder?: boolean;
  /** Receives losses and warnings. By default they go to `process.emitWarning`. */
  onEvent?: (event: EventName, text: string) => void;
  /**
   * Receives each request, wait and hold, also of `once`, leaders and shards, for traces and metrics. It
   * runs in the caller's async context, and is not awaited. If it throws, rejects or sets a wrong label,
   * the request continues, and `onEvent` receives `hook`. It cannot delay a renewal.
   */
  onLock?: (event: LockEvent) => unknown;
  /** Also reports each grant, each release, and each change of the session's member. */
  verbose?: boolean;
}

/** A file that an option or a variable names. */
export interface File {
  /** It may be a secret in the wrong place, so no message may contain it. */
  path: string;
  /** Names the file in messages. */
  label: string;
}

export interface Settings {
  /** Origins such as `https://a:2379`, in the order in which they are tried. */
  endpoints: string[];
  /** The application has chosen that order. */
  isListed: boolean;
  /** Until the cluster has granted one, this is the chosen TTL, or else the usual default. */
  ttlMs: number;
  hasChosenTtl: boolean;
  graceMs?: number;
  timeoutMs: number;
  watchdogMs: number;
  owner: string;
  login?: { user: string; password?: string; file?: File };
  cacert?: File;
  cert?: File;
  key?: File;
  /** What the process trusts, if TLS needs that and the worker would lack it. */
  authorities?: string[];
  /** Whether a trusted authority need not be a root. */
  allowsPartialChains: boolean;
  /** Set under `holdfast reap`. */
  reapFolder?: string;
}

type Variables = Record<string, string | undefined>;

const DEFAULT_TTL_MS = 30_000;
const DEFAULT_TIMEOUT_MS = 5_000;
const DEFAULT_PORT = "2379";
const MAX_OWNER_BYTES = 256;
const MAX_SECONDS = 2 ** 32 - 1;

/** @throws {InvalidArgument} */
export function resolveSettings(options: Options, variables: Variables): Settings {
  const cacert = fileOf("cacert or ETCDCTL_CACERT", options.cacert ?? variables.ETCDCTL_CACERT);
  const cert = fileOf("cert or ETCDCTL_CERT", options.cert ?? variables.ETCDCTL_CERT);
  const key = fileOf("key or ETCDCTL_KEY", options.key ?? variables.ETCDCTL_KEY);
  expect(!cert === !key, "set both cert and key (ETCDCTL_CERT, ETCDCTL_KEY), or neither");
  const forbidsPlain = /^(0|f|false)$/i.test(variables.ETCDCTL_INSECURE_TRANSPORT ?? "");
  const scheme = cacert || cert || forbidsPlain ? "https" : "http";

  const listed = options.endpoints ?? (variables.ETCDCTL_ENDPOINTS || "127.0.0.1");
  const hasSecret = String(listed).includes("@") || hasKnownSecret(String(listed));
  expect(!hasSecret, "an endpoint must not contain credentials or a key: pass user and password");
  const texts = typeof listed === "string" ? listed.split(/[,\s]+/).filter(Boolean) : listed;
  const endpoints = [...new Set(texts.map((text, index) => originOf(text, index + 1, scheme)))];
  expect(endpoints.length > 0, "pass at least one endpoint, such as 127.0.0.1:2379");

  const ttlMs = duration("ttlMs", options.ttlMs) ?? DEFAULT_TTL_MS;
  expect(ttlMs % 1000 === 0, `ttlMs must be whole seconds in milliseconds, not ${ttlMs}`);
  const { graceMs, owner = `${hostname()}:${process.pid}` } = options;
  const isGrace = graceMs === undefined || (graceMs >= 0 && graceMs <= ttlMs / 2);
  const graceRule = `graceMs must be from 0 to half of the TTL of ${ttlMs} ms`;
  expect(isGrace, `${graceRule}, not ${describeNumber(graceMs)}`);
  expect(Buffer.byteLength(owner) <= MAX_OWNER_BYTES, `owner exceeds ${MAX_OWNER_BYTES} bytes`);
  const { onLock } = options;
  expect(onLock === undefined || typeof onLock === "function", "onLock must be a function");
  const keepsOrder = options.listedOrder ?? isListed(variables);
  const trustsProcess = !cacert && endpoints.some((it) => it.startsWith("https:"));
  return {
    endpoints: keepsOrder ? endpoints : shuffled(endpoints),
    isListed: keepsOrder,
    ttlMs,
    hasChosenTtl: options.ttlMs !== undefined,
    graceMs,
    timeoutMs: duration("timeoutMs", options.timeoutMs) ?? DEFAULT_TIMEOUT_MS,
    watchdogMs: duration("watchdogMs", options.watchdogMs) ?? Infinity,
    owner,
    login: loginOf(options, variables),
    cacert,
    cert,
    key,
    authorities: trustsProcess ? listAuthorities() : undefined,
    allowsPartialChains: !trustsProcess || allowsPartialChains(variables.NODE_EXTRA_CA_CERTS),
    reapFolder: variables.HOLDFAST_REAP,
  };
}

export function graceOf({ graceMs, ttlMs }: Pick<Settings, "graceMs" | "ttlMs">): number {
  return graceMs ?? ttlMs / 5;
}

export function expect(condition: boolean, message: string): asserts condition {
  if (!condition) throw new InvalidArgument(message);
}

/** Checks an optional time that must be more than 0. */
export function duration(name: string, ms: number | undefined): number | undefined {
  const isValid = ms === undefined || (typeof ms === "number" && ms > 0 && ms <= MAX_SECONDS * 1e3);
  const rule = `${name} must be a number, more than 0 ms and at most ${MAX_SECONDS} s`;
  expect(isValid, `${rule}, not ${describeNumber(ms)}`);
  return ms;
}

/** Checks a time that may be 0 or infinite. */
export function expectTime(name: string, ms: number): void {
  const isValid = typeof ms === "number" && ms >= 0;
  expect(isValid, `${name} must be a number from 0, not ${describeNumber(ms)}`);
}

const HIDDEN_PATH =
  "[not shown: a relative path that does not exist, or the content of a file instead of its path]";

/** `option` names the option and its variable. */
function fileOf(option: string, given: string | undefined): File | undefined {
  if (!given) return undefined;
  expect(typeof given === "string", `${option} must be the path of a file, and not its content`);
  const path = resolve(given);
  const shown = isPath(given) ? path : HIDDEN_PATH;
  return { path, label: `${shown} (${option})` };
}

function originOf(text: string, position: number, scheme: string): string {
  const hasScheme = text.includes("://");
  const full = hasScheme ? text : `${scheme}://${text}`;
  const url = URL.canParse(full) ? new URL(full) : undefined;
  const isOrigin = url !== undefined && /^https?:$/.test(url.protocol) && url.pathname === "/";
  // Without a scheme, it could be NAME:PASSWORD. A query may have a token.
  const shown = hasScheme ? text.replace(/[?#].*/s, "") : "[not shown]";
  const advice = `the endpoint ${shown} must be HOST:PORT, or that after http:// or https://`;
  expect(isOrigin, `${advice} (number ${position} of the list)`);
  // `URL` omits the ports 80 and 443.
  const port = /:(\d+)\/?$/.exec(full)?.[1] ?? DEFAULT_PORT;
  return `${url.protocol}//${url.hostname}:${port}`;
}

function isListed(variables: Variables): boolean {
  const order = variables.HOLDFAST_ENDPOINT_ORDER || "random";
  const isKnown = order === "listed" || order === "random";
  expect(isKnown, "HOLDFAST_ENDPOINT_ORDER must be listed or random");
  return order === "listed";
}

function shuffled(items: string[]): string[] {
  const ranked = items.map((item) => ({ item, rank: Math.random() }));
  return ranked.sort((one, other) => one.rank - other.rank).map(({ item }) => item);
}

/** A password in an option overrides those in all variables. */
function loginOf(options: Options, variables: Variables): Settings["login"] {
  const [user, ...rest] = (options.user ?? variables.ETCDCTL_USER ?? "").split(":");
  if (!user) return undefined;
  const attached = rest.join(":");
  const isGiven = options.password || options.passwordFile || (options.user && attached);
  const password = (isGiven ? options.password : variables.ETCDCTL_PASSWORD) || attached;
  const path = isGiven ? options.passwordFile : variables.HOLDFAST_PASSWORD_FILE;
  const file = fileOf("passwordFile or HOLDFAST_PASSWORD_FILE", path);
  const both = "passwordFile or HOLDFAST_PASSWORD_FILE conflicts with a password: set only one";
  expect(!(file && password), both);
  // The user is not shown, because the variable may hold only the password.
  const neither = "the user needs a password, or ETCDCTL_PASSWORD or HOLDFAST_PASSWORD_FILE";
  expect(Boolean(file || password), neither);
  return file ? { user, file } : { user, password };
}
