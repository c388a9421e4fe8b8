// The work returns the result of a command without looking at it.
import { spawnSync } from "node:child_process";
import { connect } from "holdfast-client";

const { JOB, PAUSE } = process.env;
const hf = await connect();
await hf.once(JOB, "1", { retryPauseMs: PAUSE * 1000 }, ({ attempt }) =>
  spawnSync("sh", ["-c", attempt === 1 ? "exit 1" : "echo 900 > report"]),
);
await hf.close();
