import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { closeSync, mkdtempSync, openSync, rmSync } from "node:fs";
import { open } from "node:fs/promises";
import { tmpdir } from "node:os";
import { test } from "node:test";
import { World } from "./world.js";

const skip = process.platform !== "linux";

test("a grant does not wait for its note while Node's thread pool is full", { skip }, async () => {
  const folder = mkdtempSync(`${tmpdir()}/reap-`);
  const pipe = `${folder}/pipe`;
  execFileSync("mkfifo", [pipe]);
  const length = Number(process.env.UV_THREADPOOL_SIZE ?? 4);
  const readers = Array.from({ length }, () => open(pipe));
  try {
    const world = new World({}, { HOLDFAST_REAP: folder });
    await world.service.connect();
    assert.ok("token" in (await world.during(1_000, world.acquire().granted)));
  } finally {
    const writer = openSync(pipe, "r+");
    for (const reader of readers) await (await reader).close();
    closeSync(writer);
    rmSync(folder, { recursive: true, maxRetries: 3 });
  }
});
