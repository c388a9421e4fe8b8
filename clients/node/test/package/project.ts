// The working directory is a project that has installed the tarball, as `.ci/node load` makes it.

import { execFile } from "node:child_process";
import { writeFileSync } from "node:fs";
import { after } from "node:test";
import { promisify } from "node:util";
import { startTestMember } from "../../src/index.js";

const { LOADERS = "", PATH, CONDA_PREFIX } = process.env;

export const NODES = { oldest: process.execPath, newest: `${LOADERS}/newest/bin/node` };
export const JEST_MODULES = `${LOADERS}/jest/usr/share/nodejs`;

/** Returns the endpoint of a member that lives as long as the tests of this file. */
export async function startMember(): Promise<string> {
  const member = await startTestMember();
  after(() => member.close());
  return member.endpoint;
}

export function write(name: string, text: string): string {
  writeFileSync(name, text);
  return name;
}

/** Returns what the command prints, or rejects. It inherits no endpoint, login or authority. */
export async function run(command: string[], variables: object = {}): Promise<string> {
  const [program = "", ...words] = command;
  const options = { env: { PATH, CONDA_PREFIX, ...variables }, timeout: 120_000 };
  try {
    return (await promisify(execFile)(program, words, options)).stdout.trim();
  } catch (error) {
    const { message, stdout } = error as Error & { stdout: string };
    throw new Error(`${message}\n${stdout}`);
  }
}
