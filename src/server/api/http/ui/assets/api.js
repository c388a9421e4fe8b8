// Calls the member that served the page, in JSON, and keeps the login while a tab is open.

/** Longer than a member waits for a leader. */
const CALL_TIMEOUT_MS = 10_000;
const TOKEN = "holdfast-token";

/** The gRPC codes that the page tells apart. `noAnswer` is its own. */
export const Code = {
  noAnswer: -1,
  unknown: 2,
  invalid: 3,
  deadline: 4,
  denied: 7,
  precondition: 9,
  unimplemented: 12,
  unavailable: 14,
};

export class CallError extends Error {
  /**
   * @param {number} code
   * @param {string} message
   */
  constructor(code, message) {
    const text = message.replace(/^(holdfast|etcdserver): /, "").trim();
    super(text.charAt(0).toUpperCase() + text.slice(1) + (text.endsWith(".") ? "" : "."));
    this.code = code;
  }

  /** Whether the member gave no verdict: a write may have taken effect, and a read may work later. */
  get isOutage() {
    return [Code.noAnswer, Code.deadline, Code.unavailable].includes(this.code);
  }
}

// A new tab asks the others for their login, so that none is stored on the disk.
const tabs = new BroadcastChannel(location.pathname);
/** @param {MessageEvent} event */
tabs.onmessage = ({ data }) => {
  const token = sessionStorage.getItem(TOKEN);
  if (token && data.asks) tabs.postMessage({ token });
  if (token && data.hasLeft) logOut();
  if (!token && data.token) {
    sessionStorage.setItem(TOKEN, data.token);
    location.reload();
  }
};
if (!sessionStorage.getItem(TOKEN)) tabs.postMessage({ asks: true });

export const login = {
  isNeeded: false,
  /** Whether the member has stopped accepting an earlier login. */
  hasEnded: false,
  get hasToken() {
    return sessionStorage.getItem(TOKEN) !== null;
  },
};

/**
 * @param {string} path Below the member's root, as in `v3/kv/range`.
 * @param {object} request
 * @param {Record<string, string>} [headers]
 * @param {number} [timeoutMs]
 * @returns {Promise<unknown>}
 * @throws {CallError}
 */
export async function call(path, request, headers, timeoutMs = CALL_TIMEOUT_MS) {
  const token = sessionStorage.getItem(TOKEN);
  let response;
  let text;
  try {
    response = await fetch(`../${path}`, {
      method: "POST",
      headers: {
        "Content-Type": "application/json",
        "Holdfast-Page": "true",
        // A proxy may need `Authorization` for a password of its own.
        ...(token && { "Grpc-Metadata-Token": token }),
        ...headers,
      },
      body: JSON.stringify(request),
      signal: AbortSignal.timeout(timeoutMs),
    });
    text = await response.text();
  } catch {
    throw new CallError(Code.noAnswer, "This member is not responding");
  }
  const answer = parse(text);
  if (response.ok && answer) return answer;
  // An answer that is not JSON is from a proxy, a check of the host or origin, or an unknown route.
  const refusal = response.status === 404 ? Code.unimplemented : Code.unknown;
  const error = new CallError(
    answer?.code ?? (response.status >= 500 ? Code.noAnswer : refusal),
    answer?.message ?? `HTTP status ${response.status}: ${text.slice(0, 200)}`,
  );
  if (response.status === 401 && token === sessionStorage.getItem(TOKEN)) {
    sessionStorage.removeItem(TOKEN);
    login.isNeeded = true;
    login.hasEnded ||= token !== null;
  }
  throw error;
}

/**
 * Like `call`, but fails at once while the member has no leader.
 * @param {string} path
 * @param {object} request
 * @param {number} [timeoutMs]
 */
export function read(path, request, timeoutMs) {
  return call(path, request, { "Grpc-Metadata-Hasleader": "true" }, timeoutMs);
}

/**
 * @param {string} text
 * @returns {{ code?: number, message?: string } | undefined}
 */
function parse(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

/**
 * Logs in, and loads the page again, so that nothing of another user remains.
 * @param {string} name
 * @param {string} password
 */
export async function logIn(name, password) {
  const answer = await call("v3/auth/authenticate", { name, password });
  sessionStorage.setItem(TOKEN, /** @type {{ token: string }} */ (answer).token);
  location.reload();
}

export function logOut() {
  tabs.postMessage({ hasLeft: true });
  sessionStorage.removeItem(TOKEN);
  location.reload();
}
