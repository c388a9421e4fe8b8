// Lets a running job finish after SIGTERM or SIGINT: see docs/guide/node.md.
// Add your own nextJob, which returns the id of the next job, and work, which runs it.
import { Closed, connect } from "holdfast-client";

const hf = await connect();
for (const name of ["SIGTERM", "SIGINT"]) {
  process.once(name, () => hf.close().catch(console.error));
}
try {
  for (;;) {
    const id = await nextJob();
    await hf.once("billing/invoices", id, ({ signal }) => work(id, signal));
  }
} catch (error) {
  // Stopped work passes on its own error, such as an AbortError.
  if (!(error instanceof Closed || error.cause instanceof Closed)) throw error;
}
