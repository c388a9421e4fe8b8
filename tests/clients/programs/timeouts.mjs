// An aborted request and a refusal are failures, after which the same call tries again.
import { connect } from "holdfast-client";

const { BANK, JOB, PAUSE } = process.env;
const hf = await connect();
await hf.once(JOB, "1", { retryPauseMs: PAUSE * 1000 }, async ({ attempt, signal }) => {
  if (attempt === 1) await fetch(`${BANK}/silent`, { signal: AbortSignal.timeout(200) });
  const rates = await fetch(`${BANK}/rates`, { signal });
  if (!rates.ok) throw new Error(rates.statusText);
  await fetch(`${BANK}/payments`, { method: "POST", signal });
});
await hf.close();
