// The work returns a running child, or an array of promises, instead of waiting.
import { execFile, spawn } from "node:child_process";
import { promisify } from "node:util";
import { connect } from "holdfast-client";

const { JOB, PAUSE } = process.env;
const shell = (script) => spawn("sh", ["-c", `sleep 0.2; ${script}`]);
const works = [
  () => shell("exit 1"),
  () => ["true", "false"].map((program) => promisify(execFile)(program)),
  () => shell("echo 900 > report"),
];
const hf = await connect();
await hf.once(JOB, "1", { retryPauseMs: PAUSE * 1000 }, ({ attempt }) => works[attempt - 1]());
await hf.close();
