// Runs a command under a lock, with only Node 18 or later: node with-lock.mjs NAME COMMAND...
// It exits with 75 if the lock is busy, with 1 if it cannot ask for it, with 74 after losing it, and otherwise as the
// command does. Its variables are HOLDFAST_URL, HOLDFAST_LOGIN (NAME:PASSWORD), and TTL and WAIT in seconds.
// With HOLDFAST_PASSWORD_FILE, the login is only NAME, and that file is read again for each renewal.
// For TLS, name the file of the authority in NODE_EXTRA_CA_CERTS.
//
// Prefer `holdfast lock`. This example uses one member, and kills the command at the first renewal that fails. It cannot
// stop a process that leaves the command's process group, or any if both of its own processes are killed. It does not
// notice a suspension of the machine. The command inherits HOLDFAST_LOGIN, unless it begins with `env -u HOLDFAST_LOGIN`.
import { fork, spawn } from "node:child_process";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";

// A request waits only so many seconds for the password file, whose file system may hang.
const READ = 0.1;
const url = process.env.HOLDFAST_URL ?? "http://127.0.0.1:2379";
const ttl = Number(process.env.TTL ?? 60);
const wait = Number(process.env.WAIT ?? 30);
const { HOLDFAST_LOGIN: login, HOLDFAST_PASSWORD_FILE: passwordFile } = process.env;
const [name, command, ...args] = process.argv.slice(2);
const signals = ["SIGINT", "SIGTERM", "SIGHUP"];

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

async function call(verb, seconds, body) {
  const response = await send(`${url}/v1/locks/${verb}`, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(body),
    signal: AbortSignal.timeout(seconds * 1000),
  });
  if (response.ok) return response.json();
  const error = new Error(`${verb}: ${await response.text()}`);
  throw Object.assign(error, { isBusy: response.status === 409 });
}

const exitWith = (code) => (error) => {
  console.error(error.cause?.message || error.message);
  process.exit(error.isBusy ? 75 : code);
};

async function wrap() {
  const terms = { name, ttl_seconds: ttl, wait_seconds: wait };
  const { handle, token } = await call("acquire", wait + 10, terms).catch(exitWith(1));

  // The keeper shares a new process group with the job, so it continues if this group is killed or stopped.
  const env = { ...process.env, HOLDFAST_TOKEN: token, HOLDFAST_KEEPER_HANDLE: handle };
  const keeper = fork(process.argv[1], process.argv.slice(2), { env, detached: true });
  function stop() {
    try {
      if (keeper.pid) process.kill(-keeper.pid, "SIGKILL");
    } catch (error) {
      if (error.code !== "ESRCH") throw error;
    }
  }
  process.on("exit", stop);
  for (const signal of signals) process.on(signal, () => process.exit(1));
  keeper.on("exit", () => process.exit(74));

  const [code] = await once(keeper, "message");
  keeper.removeAllListeners("exit");
  stop();
  process.off("exit", stop);
  await call("release", 5, { handle }).catch(exitWith(74));
  process.exit(code);
}

// Runs the job and renews its lock. Any exit of this process ends the job.
async function keep() {
  const { HOLDFAST_KEEPER_HANDLE: handle, ...env } = process.env;
  process.on("exit", () => process.kill(-process.pid, "SIGKILL"));
  process.on("disconnect", () => process.exit());
  // A job may signal its own group.
  for (const signal of signals) process.on(signal, () => {});

  const renew = () => call("renew", ttl / 4, { handle }).catch(exitWith(74));
  // The grant may have been slow, so the time counts from this renewal.
  await renew();
  if (!process.connected) process.exit();
  // Two renewals and the pause between them take at most three quarters of the TTL.
  setInterval(renew, ttl * 250);

  const job = spawn(command, args, { env, stdio: "inherit" });
  job.on("exit", (code) => process.send(code ?? 1));
  job.on("error", (error) => {
    console.error(error.message);
    process.send(1);
  });
}

const send = await fetchAs(login, passwordFile).catch(exitWith(1));
await (process.env.HOLDFAST_KEEPER_HANDLE ? keep() : wrap());
