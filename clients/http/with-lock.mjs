// Runs a command under a lock, with only Node 18 or later: node with-lock.mjs NAME COMMAND...
// It exits with 75 without the lock, with 74 after losing it, and otherwise as the command does.
import { spawn } from "node:child_process";
import { once } from "node:events";

const url = process.env.HOLDFAST_URL ?? "http://127.0.0.1:2379";
const ttl = Number(process.env.TTL ?? 60);
const [name, command, ...args] = process.argv.slice(2);

async function call(verb, seconds, body) {
  const response = await fetch(`${url}/v1/locks/${verb}`, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(body),
    signal: AbortSignal.timeout(seconds * 1000),
  });
  if (!response.ok) throw new Error(`${verb}: ${await response.text()}`);
  return response.json();
}

const exitWith = (code) => (error) => {
  console.error(error.message);
  process.exit(code);
};

const terms = { name, ttl_seconds: ttl, wait_seconds: 30 };
const { handle, token } = await call("acquire", 40, terms).catch(exitWith(75));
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
