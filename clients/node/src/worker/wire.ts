// Requests, and what their responses mean. This file has no I/O.

import {
  type HoldfastError,
  InvalidArgument,
  messageOf,
  PermissionDenied,
  Refused,
  StaleToken,
  Unauthenticated,
  Unsupported,
} from "../errors.js";
import type { Stop } from "../stop.js";

export interface Request {
  path: string;
  body?: object;
  headers?: Record<string, string | string[]>;
  /** A success is a stream of lines. */
  isStream?: boolean;
}

export interface Response {
  status: number;
  headers: Record<string, unknown>;
  /** A response that is not JSON has its text in `message`. */
  body: Body;
  /** Its receiver must close them. */
  lines?: Lines;
}

export interface Problem {
  message?: string;
  code?: number;
  reason?: string;
}

/** An error, a line of a stream, or a message of proto.ts. */
export interface Body extends Problem {
  error?: string | Problem;
  result?: object;
  [field: string]: unknown;
}

export interface Lines {
  /** How many have arrived, also of an unfinished line. */
  readonly bytes: number;
  /** Returns nothing at the end. */
  next(): Promise<Body | undefined>;
  close(): void;
}

export interface Connection {
  readonly isOpen: boolean;
  /** The IP address that it has reached. */
  readonly address?: string;
  /** The size of the requests that have no response yet. */
  readonly unansweredBytes?: number;
  /** The size of all successful responses so far, also of unfinished ones. */
  readonly receivedBytes?: number;
  /** Resolves when it is established. */
  ready(): Promise<unknown>;
  /** Rejects with `NotSent` if the member has certainly not processed the request. */
  send(request: Request, signal: Stop): Promise<Response>;
  /** Closes it when its present requests have ended. */
  retire(): void;
}

/** With an IP `address`, it uses no other one of the endpoint's name. */
export type Dial = (endpoint: string, address?: string) => Connection;

/** The IP addresses of the endpoints' names. */
export interface Names {
  /** The answer of the latest look-up. */
  known(endpoint: string): string[];
  /** Asks again. It returns what is known if that fails or is slow. */
  lookUp(endpoint: string): Promise<string[]>;
}

export class NotSent extends Error {}

/** An alarm or a limit, which an operator can cure. The application receives it as a `Refused`. */
export class Passing extends Refused {}

/** One member has not served a request, but another one, or a later attempt, may. */
export interface Failure {
  kind: "failure";
  text: string;
  reason?: string;
  mayBeProcessed?: boolean;
  /** An attempt has given way to another one, which is no reason for a further attempt. */
  isReplaced?: boolean;
}

export interface Refusal {
  kind: "refusal";
  error: HoldfastError;
  reason?: string;
  /** It is the outcome of a numbered write, and not only of this attempt. */
  isFinal?: boolean;
}

export type Setback = Failure | Refusal;
export type Verdict = ({ kind: "answer"; reason?: undefined } & Response) | Setback;

export const CLUSTER = "holdfast-cluster";
/** A member refuses it with the name of its cluster. That needs no login and no leader. */
export const QUESTION: Request = { path: "/v1/locks/renew", headers: { [CLUSTER]: "?" } };
/** A member without a leader then refuses at once, so that the call can go to another one. */
export const NEEDS_LEADER = { "grpc-metadata-hasleader": "true" };

/** The reasons of errors that have none on the wire. */
export const WRONG_PASSWORD = "wrong password";
export const NO_AUTHENTICATION = "no authentication";
export const FOREIGN = "foreign";
export const NO_ROUTE = "no route";
export const TOO_LARGE = "too large";

/** etcd's API has no reasons, so its errors are recognized by the ends of their texts. */
const REASONS_BY_TEXT: [RegExp, string][] = [
  [/(invalid auth token|user name is empty)$/, "UNAUTHENTICATED"],
  [/revision (of auth store|in header) is old$/, "UNAUTHENTICATED"],
  [/(invalid user ID or password|no password user)$/, WRONG_PASSWORD],
  [/authentication is not enabled$/, NO_AUTHENTICATION],
  [/(no leader|not supported for learner)$/, "NO_LEADER"],
  [/too many requests$/, "TOO_MANY_REQUESTS"],
  [/stale (fencing )?token$/, "STALE_TOKEN"],
  [/database space exceeded$/, "NO_SPACE"],
  [/lease not found$/, "LEASE_NOT_FOUND"],
  [/larger than max/, TOO_LARGE],
];
const NOT_PROCESSED = ["NO_LEADER", "TOO_MANY_REQUESTS", "SESSION_ENDED", "SUPERSEDED"];
const BY_REASON = new Map<string | undefined, typeof HoldfastError>([
  ["UNAUTHENTICATED", Unauthenticated],
  [WRONG_PASSWORD, Unauthenticated],
  ["PERMISSION_DENIED", PermissionDenied],
  ["BAD_REQUEST", InvalidArgument],
  ["STALE_TOKEN", StaleToken],
  ["NOT_HELD", StaleToken],
  ["NO_SPACE", Passing],
  ["CORRUPT", Passing],
  ["TOO_MANY_REQUESTS", Passing],
  ["CLUSTER_VERSION", Unsupported],
  ["WRITE_FORGOTTEN", Refused],
  ["WRITE_OVERTAKEN", Refused],
]);
const UNIMPLEMENTED = 12;
const UNAUTHENTICATED = 16;
/** By the code of gRPC. All others are outages. */
const BY_CODE = new Map<number | undefined, typeof HoldfastError>([
  [3, InvalidArgument],
  [5, Refused],
  [7, PermissionDenied],
  [8, Refused],
  [9, Refused],
  [11, InvalidArgument],
  [12, Unsupported],
  [15, Passing],
]);

export function isJson(headers: Response["headers"]): boolean {
  return String(headers["content-type"]).startsWith("application/json");
}

/** The metadata `name` of a response. */
export function metadataOf({ headers }: Response, name: string): unknown {
  return headers[name] ?? headers[`grpc-metadata-${name}`];
}

/** The cluster that a member names when it refuses a request for another one. */
export function clusterOf(response: Response): string | undefined {
  const name = response.headers[CLUSTER];
  return typeof name === "string" ? name : undefined;
}

export function textOf(setback: Setback): string {
  return setback.kind === "failure" ? setback.text : setback.error.message;
}

/** The error for a command of a session that the member has refused. */
export function refusalOf({ reason, message }: Problem): HoldfastError {
  return new (BY_REASON.get(reason) ?? Refused)(message);
}

export function judge(response: Response): Verdict {
  const { status, body, headers } = response;
  if (status === 200 && isJson(headers)) return { kind: "answer", ...response };
  const problem = typeof body.error === "object" ? body.error : body;
  const hasNoRoute = status === 404 && problem?.message === "Not Found";
  if (problem?.code === undefined || hasNoRoute) return judgeProxy(status);
  const setback = judgeProblem(problem);
  if (metadataOf(response, "holdfast-write-final") !== "1") return setback;
  const error = setback.kind === "refusal" ? setback.error : new Refused(setback.text);
  return { kind: "refusal", error, reason: setback.reason, isFinal: true };
}

/** Reads the next message of a stream, or why it has ended. It never rejects. */
export async function readLine<T>(lines: Lines): Promise<{ kind: "line"; message: T } | Setback> {
  try {
    const line = await lines.next();
    if (line?.result) return { kind: "line", message: line.result as T };
    if (line?.error && typeof line.error === "object") return judgeProblem(line.error);
    return { kind: "failure", text: "the stream has ended" };
  } catch (error) {
    return { kind: "failure", text: messageOf(error) };
  }
}

function judgeProblem(problem: Problem): Setback {
  const { code, message: text = `the gRPC status is ${code}` } = problem;
  const named = code === UNAUTHENTICATED ? "UNAUTHENTICATED" : undefined;
  const reason = problem.reason ?? REASONS_BY_TEXT.find(([end]) => end.test(text))?.[1] ?? named;
  if (NOT_PROCESSED.includes(reason ?? "")) return { kind: "failure", text, reason };
  if (code === UNIMPLEMENTED && !reason) {
    if (!text.startsWith("unknown method")) return { kind: "failure", text, reason: NO_ROUTE };
    return { kind: "refusal", error: new Unsupported(`${text}: upgrade all members`) };
  }
  const type = BY_REASON.get(reason) ?? BY_CODE.get(code);
  if (type) return { kind: "refusal", error: new type(text), reason };
  return { kind: "failure", text, reason, mayBeProcessed: true };
}

function judgeProxy(status: number): Setback {
  // An older member, or a proxy without a route, has passed nothing on.
  if (status === 404 || status === 501)
    return { kind: "failure", text: `it responds with HTTP ${status}`, reason: NO_ROUTE };
  if (status === 413) {
    return { kind: "refusal", error: new Refused("the request is too large"), reason: TOO_LARGE };
  }
  return { kind: "failure", text: `a proxy responds with HTTP ${status}`, mayBeProcessed: true };
}
