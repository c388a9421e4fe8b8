// One client leads, holds a lock with fenced writes, and waits for another, while a job pays.
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "holdfast-client";

const { BANK, JOB } = process.env;
const hf = await connect();
const background = new AbortController();
const { signal } = background;
const idle = (guard) => sleep(600_000, null, { signal: guard.signal });
const leading = hf.lead(`${JOB}-leader`, { signal }, idle);
await hf.lock(`${JOB}-books`, async (books) => {
  const waiting = hf.lock(`${JOB}-books`, { signal }, idle);
  await hf.once(JOB, "1", async () => {
    await books.put(`${JOB}-state`, "paying");
    await fetch(`${BANK}/payments`, { method: "POST" });
  });
  background.abort();
  await Promise.allSettled([leading, waiting]);
});
await hf.close();
