// Runs a command under a lock, with only Node 18 or later: node with-lock.mjs NAME COMMAND...
// It exits with 75 if the lock is busy, with 1 if it cannot ask for it, with 74 after losing it, and otherwise as the
// command does. Its variables are HOLDFAST_URL, HOLDFAST_LOGIN (NAME:PASSWORD), and TTL and WAIT in seconds.
// For TLS, name the file of the authority in NODE_EXTRA_CA_CERTS.
import { spawn } from "node:child_process";
import { once } from "node:events";

const url = process.env.HOLDFAST_URL ?? "http://127.0.0.1:2379";
const ttl = Number(process.env.TTL ?? 60);
const wait = Number(process.env.WAIT ?? 30);
const login = Buffer.from(process.env.HOLDFAST_LOGIN ?? "").toString("base64");
const [name, command, ...args] = process.argv.slice(2);

async function call(verb, seconds, body) {
  const response = await fetch(`${url}/v1/locks/${verb}`, {
    method: "POST",
    headers: {
      "content-type": "application/json",
      ...(login && { authorization: `Basic ${login}` }),
    },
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

const terms = { name, ttl_seconds: ttl, wait_seconds: wait };
const { handle, token } = await call("acquire", wait + 10, terms).catch(exitWith(1));
// The answer may have been slow, so the time counts from this renewal.
await call("renew", ttl / 4, { handle }).catch(exitWith(74));

// The job gets a process group, which one signal ends.
const env = { ...process.env, HOLDFAST_TOKEN: token };
const job = spawn(command, args, { env, stdio: "inherit", detached: true });
function stop() {
  try {
    if (job.pid) process.kill(-job.pid, "SIGKILL");
  } catch (error) {
    if (error.code !== "ESRCH") throw error;
  }
}
process.on("exit", stop);
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, () => process.exit(1));

// Two renewals and the pause between them take at most three quarters of the TTL.
let renewal;
const keeper = setInterval(() => {
  renewal = call("renew", ttl / 4, { handle }).catch(exitWith(74));
}, ttl * 250);

const [code] = await once(job, "exit");
stop();
process.off("exit", stop);
clearInterval(keeper);
await renewal;
await call("release", 5, { handle }).catch(exitWith(74));
process.exit(code ?? 1);
