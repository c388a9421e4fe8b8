// A child that is too slow gets the signal with a time limit, and the work waits for its end.
import { spawn } from "node:child_process";
import { connect } from "holdfast-client";

const { JOB, PAUSE } = process.env;
const hf = await connect();
await hf.once(JOB, "1", { retryPauseMs: PAUSE * 1000 }, async ({ attempt, signal }) => {
  const [script, limitMs] =
    attempt === 1 ? ["exec sleep 600", 200] : ["echo 900 > report", 600_000];
  const limited = AbortSignal.any([signal, AbortSignal.timeout(limitMs)]);
  const child = spawn("sh", ["-c", script], { signal: limited });
  child.on("error", console.error);
  const code = await new Promise((resolve) => child.on("close", resolve));
  if (code !== 0) throw new Error("the export has not finished");
});
await hf.close();
