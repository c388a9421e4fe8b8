// Reads certificates and passwords, and keeps the last good ones.
//
// Node reads files and looks up names in one pool for the whole process. The application can fill
// that, and a file system can hang, so no renewal may depend on either.

import { X509Certificate } from "node:crypto";
import { createReadStream, readFileSync, statSync } from "node:fs";
import { readFile, stat } from "node:fs/promises";
import { buffer } from "node:stream/consumers";
import { createSecureContext, type SecureContext } from "node:tls";
import { getSystemErrorMap } from "node:util";
import { workerClock as clock, isDoneBy } from "../clock.js";
import { InvalidArgument, messageOf } from "../errors.js";
import type { Log } from "../messages.js";
import type { File, Settings } from "../settings.js";
import type { Credentials } from "./login.js";
import { MAX_FILE_BYTES, PASSWORD_INTERVAL_MS, Passwords, parsePassword } from "./passwords.js";

/** How long a new connection waits for a newer value than the last one. */
const REFRESH_MS = 100;
/** The same for a login, and when a read is reported. A busy machine alone does not take so long. */
const PASSWORD_WAIT_MS = 500;
const HANG_MS = 5_000;
/** These name open descriptors, whose numbers may later belong to other files. */
const DESCRIPTORS = /^\/(dev\/stdin|dev\/fd\/|proc\/)/;

/** Returns a function that loads a value again, or gives the last one if that fails or is slow. */
export function lastKnown<T>(load: () => Promise<T>): () => Promise<T> {
  let known: T | undefined;
  let loading: Promise<T> | undefined;
  async function reload(): Promise<T> {
    try {
      known = await load();
      return known;
    } finally {
      loading = undefined;
    }
  }
  return async () => {
    loading ??= reload();
    if (known === undefined) return loading;
    await isDoneBy(clock, clock.now() + REFRESH_MS, Promise.allSettled([loading]));
    return known;
  };
}

export async function loadTrust(settings: Settings): Promise<SecureContext> {
  const files = [settings.cacert, settings.cert, settings.key];
  const [ca, cert, key] = await Promise.all(files.map((it) => it && readPem(it)));
  try {
    // Node ignores an authority that is not PEM.
    if (ca !== undefined) new X509Certificate(ca);
    const options = { ca, cert, key, allowPartialTrustChain: settings.allowsPartialChains };
    return createSecureContext(options);
  } catch (error) {
    const labels = files.flatMap((it) => it?.label ?? []).join(", ");
    throw new InvalidArgument(`${labels} must be unencrypted PEM: ${messageOf(error)}`);
  }
}

async function readPem({ path, label }: File): Promise<string> {
  try {
    return await readFile(path, "utf8");
  } catch (error) {
    throw new InvalidArgument(`${label} must be a readable PEM file: ${faultOf(error)}`);
  }
}

/** Returns the login, which follows its file for as long as the settings name that. */
export async function loadLogin(settings: Settings, log: Log): Promise<Credentials | undefined> {
  const { login, ttlMs } = settings;
  if (!login) return undefined;
  const { user, password = "", file } = login;
  if (!file) return { user, passwords: new Passwords(password, 0, log) };
  try {
    const isLasting = (await stat(file.path)).isFile() && !DESCRIPTORS.test(file.path);
    const passwords = new Passwords(await readPassword(file), ttlMs, log);
    const isUsed = () => settings.login?.file !== undefined;
    const refresh = isLasting ? follow(file, passwords, log, isUsed) : undefined;
    return { user, passwords, label: file.label, refresh };
  } catch (error) {
    throw unusable(file, error);
  }
}

/** For a client that starts without waiting for its worker. A pipe can be read only once. */
export function checkPasswordFile({ login }: Settings): void {
  const file = login?.file;
  if (!file || DESCRIPTORS.test(file.path)) return;
  try {
    if (!statSync(file.path).isFile()) return;
    parsePassword(readFileSync(file.path).subarray(0, MAX_FILE_BYTES));
  } catch (error) {
    throw unusable(file, error);
  }
}

function unusable({ label }: File, error: unknown): InvalidArgument {
  return new InvalidArgument(`the password file ${label}: ${faultOf(error)}`);
}

/** Reads the file regularly. Returns a function that reads it now, but waits only briefly. */
function follow(file: File, passwords: Passwords, log: Log, isUsed: () => boolean) {
  let reported: string | undefined;
  let reading: Promise<void> | undefined;
  function report(fault: string): void {
    const text = `the last password stays in use, because ${file.label} is faulty: ${fault}`;
    if (text !== reported) log("password_file", text);
    reported = text;
  }
  async function read(): Promise<void> {
    const cancelTimer = clock.at(clock.now() + HANG_MS, () => report("reading it hangs"));
    try {
      passwords.update(await readPassword(file));
      reported = undefined;
    } catch (error) {
      report(faultOf(error));
    }
    cancelTimer();
    reading = undefined;
  }
  async function refresh(): Promise<void> {
    reading ??= read();
    await isDoneBy(clock, clock.now() + PASSWORD_WAIT_MS, reading);
  }
  const repeat = (): unknown =>
    clock.at(clock.now() + PASSWORD_INTERVAL_MS, () => isUsed() && refresh().then(repeat));
  repeat();
  return refresh;
}

async function readPassword({ path }: File): Promise<string> {
  return parsePassword(await buffer(createReadStream(path, { end: MAX_FILE_BYTES - 1 })));
}

/** Node's own messages contain the path. */
function faultOf(error: unknown): string {
  const { code, errno = 0 } = error as NodeJS.ErrnoException;
  return getSystemErrorMap().get(errno)?.join(": ") ?? code ?? messageOf(error);
}
