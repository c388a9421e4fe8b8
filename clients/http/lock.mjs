// A lock of Holdfast for Node 18 or later, without packages. Copy this file into your program.
// For TLS, name the file of the authority in NODE_EXTRA_CA_CERTS.
import { randomUUID } from "node:crypto";
import { readFile } from "node:fs/promises";
import { resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

// All times are seconds. A wait consists of polls, so that a member that hangs is noticed.
const POLL = 10;
const ANSWER = 5;
const PAUSE = 0.2;
// A request waits only this long for the password file, whose file system may hang.
const READ = 0.1;
// A sole URL may be a proxy, so it is asked this often for its cluster.
const QUESTIONS = 5;
// The cluster has been replaced when answers of another one outnumber failed attempts by this many.
const REPLACED = 16;
// No member grants a lock after these errors. Renewals are still repeated while the lock is valid.
const LASTING = ["no_space", "corrupt"];
const now = () => performance.now() / 1000;

/**
 * Runs `work` under the lock `name`, releases the lock when it has ended, and returns its result.
 *
 * `signal` aborts at a loss, and at the latest a fifth of the TTL before the validity ends. The work
 * must stop then. Work that blocks the event loop is not renewed, and so loses the lock. Only
 * `signal.aborted` and `signal.throwIfAborted()` report that, because they read the clock.
 *
 * Throws the error of the work, or one whose `code` is "busy", "lost", "unavailable", or another
 * `error` of the member's answer.
 *
 * @template T
 * @param {{urls: string[], name: string, ttl?: number, wait?: number, login?: string,
 *   passwordFile?: string}} options
 *   `urls` has all members, and `login` is NAME:PASSWORD, or only NAME with a `passwordFile`.
 * @param {(held: {token: number, signal: AbortSignal}) => Promise<T>} work
 * @returns {Promise<T>}
 */
export async function withLock({ urls, name, ttl = 60, wait = 30, login, passwordFile }, work) {
  const send = await fetchAs(login, passwordFile && resolve(passwordFile));
  const post = connect(urls, send);
  const terms = { name, ttl_seconds: ttl, request_id: randomUUID() };
  const waitUntil = now() + wait;
  const askUntil = waitUntil + ANSWER * (urls.length + 1);
  let answer;
  for (;;) {
    const left = Math.max(waitUntil - now(), 0);
    const poll = Math.min(left, POLL);
    const keep = left > POLL ? Math.min(ttl, POLL) : 0;
    const body = { ...terms, wait_seconds: poll, keep_place_seconds: keep };
    answer = await post("acquire", body, poll + ANSWER);
    if (!answer.error) break;
    const continues = answer.mayPass ? now() < askUntil : answer.error === "busy" && keep > 0;
    if (!continues) throw failure(answer.error, answer.message);
    await sleep(PAUSE * 1000);
  }

  const { handle, token, ttl_seconds: granted } = answer;
  const patience = Math.min(granted / 6, ANSWER);
  const hold = new AbortController();
  const { signal } = hold;
  const lose = (why) => hold.abort(failure("lost", `lost the lock ${name}: ${why}`));
  const expire = () => lose(`no renewal in time (${answer.message ?? "no answer"})`);
  let stopAt, deadline, renewal;
  function confirm() {
    stopAt = answer.sentAt + answer.valid_seconds - granted / 5;
    clearTimeout(deadline);
    deadline = setTimeout(expire, (stopAt - now()) * 1000);
    // Half of the TTL remains for attempts at several members.
    renewal = setTimeout(renew, (stopAt - granted / 2 - now()) * 1000);
  }
  // Timers are late after a pause of the process, and never run in a loop that awaits only
  // synchronous calls. So this reads the clock.
  function isLost() {
    if (now() >= stopAt) expire();
    return Reflect.get(AbortSignal.prototype, "aborted", signal);
  }
  Object.defineProperty(signal, "aborted", { get: isLost });
  signal.throwIfAborted = () => {
    if (isLost()) throw signal.reason;
  };
  async function renew() {
    answer = await post("renew", { handle }, patience);
    if (isLost()) return;
    if (!answer.error) confirm();
    else if (answer.mayPass) renewal = setTimeout(renew, PAUSE * 1000);
    else lose(answer.message);
  }

  let result;
  let wasGone = false;
  try {
    confirm();
    if (isLost()) throw signal.reason;
    result = await work({ token, signal });
    if (isLost()) throw signal.reason;
  } catch (error) {
    if (!isLost() || error === signal.reason) throw error;
    throw failure("lost", signal.reason.message, { cause: error });
  } finally {
    clearTimeout(deadline);
    clearTimeout(renewal);
    hold.abort(failure("released", `the lock ${name} is released`));
    // If no member answers, the lock ends with its TTL. That is no failure of the work.
    for (let attempt = 0; attempt < urls.length; attempt++) {
      const released = await post("release", { handle }, ANSWER);
      // A later attempt may find the effect of an earlier one.
      wasGone = attempt === 0 && released.error === "lost";
      if (!released.mayPass) break;
    }
  }
  if (wasGone) throw failure("lost", `the lock ${name} was taken away before its release`);
  return result;
}

/**
 * Returns a function that makes one attempt, and never throws. If its answer has `mayPass`, the
 * next attempt goes to the next member.
 *
 * @param {string[]} urls
 * @param {typeof fetch} send
 * @returns {(verb: string, body: object, limit: number) => Promise<Record<string, any>>}
 */
function connect(urls, send) {
  const headers = { "content-type": "application/json" };
  let current = 0;
  let foreign = 0;
  return async (verb, body, limit) => {
    const member = current;
    let why;
    try {
      headers["holdfast-cluster"] ??= await findCluster(urls);
      const sentAt = now();
      const response = await send(new URL(`/v1/locks/${verb}`, urls[member]), {
        method: "POST",
        headers,
        body: JSON.stringify(body),
        redirect: "error",
        signal: AbortSignal.timeout(Math.ceil(limit * 1000)),
      });
      const other = response.headers.get("holdfast-cluster");
      const answer = other ? { message: `it is of the cluster ${other}` } : await response.json();
      foreign = other ? foreign + 1 : 0;
      if (foreign >= REPLACED) return { error: "lost", message: "the cluster has been replaced" };
      if (!other && response.ok && (verb === "release" || answer.handle))
        return { ...answer, sentAt };
      if (answer.error && response.status < 500 && response.status !== 429) return answer;
      if (verb === "acquire" && LASTING.includes(answer.error)) return answer;
      why = answer.message ?? `the status is ${response.status}`;
    } catch (error) {
      foreign = Math.max(foreign - 1, 0);
      why = error.cause?.message || error.message;
    }
    current = (member + 1) % urls.length;
    return { error: "unavailable", message: `${urls[member]}: ${why}`, mayPass: true };
  };
}

/**
 * Returns a `fetch` that logs in. It reads `file` for each request, and repeats a refused one with
 * the last password that worked. That also serves while the file is missing, empty or slow.
 *
 * @type {(login?: string, file?: string) => Promise<typeof fetch>}
 */
async function fetchAs(login, file) {
  let newest = login;
  async function read() {
    const [line] = new TextDecoder().decode(await readFile(file)).split(/[\r\n]/, 1);
    if (!line) throw new Error(`put the password into the first line of ${file}`);
    if (/[\0\ufffd]/.test(line)) throw new Error(`the password in ${file} is not in UTF-8`);
    newest = `${login}:${line}`;
  }
  if (file) await read();
  let working = newest;
  let reading;
  async function readAgain() {
    await Promise.allSettled([read()]);
    reading = undefined;
  }
  return async (url, request) => {
    if (!login) return fetch(url, request);
    if (file) {
      reading ??= readAgain();
      await Promise.race([reading, sleep(READ * 1000)]);
    }
    let response;
    for (const tried of new Set([newest, working])) {
      await response?.body?.cancel();
      const authorization = `Basic ${Buffer.from(tried).toString("base64")}`;
      response = await fetch(url, { ...request, headers: { ...request.headers, authorization } });
      // A busy lock proves the password too.
      if (response.ok || response.status === 409) working = tried;
      if (response.status !== 401) break;
    }
    return response;
  };
}

/**
 * Returns the cluster of most URLs, or else the only one that answers. Each request names it, so a
 * stray member can neither grant the lock nor report it as lost.
 *
 * @type {(urls: string[]) => Promise<string>}
 */
async function findCluster(urls) {
  const asked = urls.length > 1 ? urls : Array(QUESTIONS).fill(urls[0]);
  const over = new AbortController();
  const timer = setTimeout(() => over.abort(), ANSWER * 1000);
  const headers = { "holdfast-cluster": "?" };
  const question = { method: "POST", headers, signal: over.signal };
  const names = [];
  const isOfMost = (name) => names.filter((it) => it === name).length > asked.length / 2;
  async function ask(url) {
    const response = await fetch(new URL("/v1/locks/renew", url), question);
    const name = response.headers.get("holdfast-cluster");
    if (!name) throw new Error(`${url} names no cluster: the status is ${response.status}`);
    names.push(name);
    if (isOfMost(name)) over.abort();
  }
  const [first] = await Promise.allSettled(asked.map(ask));
  clearTimeout(timer);
  if (names.length === 0) throw first.reason;
  const name = new Set(names).size === 1 ? names[0] : names.find(isOfMost);
  if (!name) throw new Error(`the URLs reach several clusters: ${names}`);
  return name;
}

/** @type {(code: string, message: string, options?: ErrorOptions) => Error} */
const failure = (code, message, options) => Object.assign(new Error(message, options), { code });
