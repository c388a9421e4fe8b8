// Requests, and what their responses mean. This file has no I/O.

import {
  type HoldfastError,
  InvalidArgument,
  PermissionDenied,
  Refused,
  StaleToken,
  Unauthenticated,
  Unsupported,
} from "../errors.js";
import type { Ask, Holder } from "../messages.js";
import type { Stop } from "../stop.js";

export interface Request {
  path: string;
  body?: object;
  headers?: Record<string, string>;
}

export interface Response {
  status: number;
  headers: Record<string, unknown>;
  /** A response that is not JSON has its text in `message`. */
  body: Body;
}

/** The fields that this package reads, of all routes. */
export interface Body {
  error?: string;
  message?: string;
  code?: number;
  reason?: string;
  attempt?: number;
  asked?: Ask | null;
  holder?: Holder | null;
  holds?: (Granted | { error: string; message: string })[];
  responses?: {
    response_range?: { kvs?: { value?: string }[] };
    response_delete_range?: { deleted?: string };
  }[];
  leader?: { value?: string; place: { token: string; owner?: string } };
}

export interface Granted {
  handle: string;
  token: number;
  slot: number;
  floor: number;
  ttl_seconds: number;
  valid_seconds: number;
  asked: Ask | null;
  attempt?: number;
  crashed?: { attempt: number; owner: string } | null;
}

export interface Connection {
  readonly isOpen: boolean;
  /** The IP address that it has reached. */
  readonly address?: string;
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

/** The application receives it as a `Refused`. */
export class StoreFull extends Refused {}

/** One member has not served a request, but another one, or a later attempt, may. */
export interface Failure {
  kind: "failure";
  text: string;
  mayBeProcessed?: boolean;
}

export type Verdict =
  | ({ kind: "answer" } & Response)
  | { kind: "refusal"; error: HoldfastError }
  | Failure;

export const CLUSTER = "holdfast-cluster";
/** A member refuses it with the name of its cluster. That needs no login and no leader. */
export const QUESTION: Request = { path: "/v1/locks/renew", headers: { [CLUSTER]: "?" } };
/** It checks the login, and that the member has a leader. */
export const GREETING: Request = { path: "/v1/locks/renew", body: { handles: [] } };

/** The password or the use of authentication has changed while the member had the request. */
const OUTDATED_LOGIN = /invalid auth token$/;
const NOT_PROCESSED =
  /(no leader|not supported for learner|too many requests|revision (of auth store|in header) is old)$/;
const GRPC = {
  invalid: 3,
  denied: 7,
  exhausted: 8,
  precondition: 9,
  range: 11,
  dataLoss: 15,
  unauthenticated: 16,
};

/** The cluster that a member names when it refuses a request for another one. */
export function clusterOf(response: Response): string | undefined {
  const name = response.headers[CLUSTER];
  return typeof name === "string" ? name : undefined;
}

export function judge(request: Request, response: Response): Verdict {
  const { status, body } = response;
  const text = body.message ?? `the HTTP status is ${status}`;
  // A proxy without a route answers 404, and has passed nothing on.
  if (status === 404 || (status === 401 && OUTDATED_LOGIN.test(text))) {
    return { kind: "failure", text };
  }
  const isJson = String(response.headers["content-type"]).startsWith("application/json");
  if (!isJson) return judgeText(response);
  const isOfLocks = request.path.startsWith("/v1/locks/");
  const isAnswer = status === 200 || (isOfLocks && (status === 409 || status === 410));
  if (isAnswer) return { kind: "answer", ...response };
  const type = isOfLocks ? refusalOfLocks(body) : refusalOfKeys(body, text);
  if (type) return { kind: "refusal", error: new type(text) };
  return { kind: "failure", text, mayBeProcessed: !NOT_PROCESSED.test(text) };
}

/** With one exception, only a proxy answers without JSON. */
function judgeText({ status, body }: Response): Verdict {
  if (body.message?.startsWith("CommonName of client")) {
    const text = "keys need authentication by password, because their routes accept no certificate";
    return { kind: "refusal", error: new Unauthenticated(text) };
  }
  if (status === 413) return { kind: "refusal", error: new Refused("the request is too large") };
  return { kind: "failure", text: `a proxy responds with HTTP ${status}`, mayBeProcessed: true };
}

function refusalOfLocks({ error = "" }: Body): typeof HoldfastError | undefined {
  const types: Record<string, typeof HoldfastError> = {
    bad_request: InvalidArgument,
    unauthenticated: Unauthenticated,
    denied: PermissionDenied,
    no_space: StoreFull,
    corrupt: Refused,
    cluster_version: Unsupported,
  };
  return types[error];
}

/** etcd's API has no reasons, so some of its errors are recognized by their texts. */
function refusalOfKeys({ code, reason }: Body, text: string): typeof HoldfastError | undefined {
  if (NOT_PROCESSED.test(text) || reason === "TOO_MANY_REQUESTS") return undefined;
  if (reason === "STALE_TOKEN" || text.includes("stale fencing token")) return StaleToken;
  if (code === GRPC.unauthenticated || text.endsWith("user name is empty")) return Unauthenticated;
  if (code === GRPC.denied) return PermissionDenied;
  if (code === GRPC.invalid || code === GRPC.range) return InvalidArgument;
  const isRefused = [GRPC.exhausted, GRPC.precondition, GRPC.dataLoss].includes(code ?? 0);
  return isRefused ? Refused : undefined;
}
