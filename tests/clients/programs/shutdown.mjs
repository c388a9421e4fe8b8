// TERM closes the client, and the work takes that for no error.
import { connect } from "holdfast-client";

const { BANK, JOB } = process.env;
const hf = await connect();
process.once("SIGTERM", () => hf.close());
try {
  await hf.once(JOB, "1", async ({ signal }) => {
    try {
      await fetch(`${BANK}/approval`, { signal });
      await fetch(`${BANK}/payments`, { method: "POST", signal });
    } catch (error) {
      if (!signal.aborted) throw error;
    }
  });
} finally {
  await hf.close();
}
