// A listener removes the partial output of work that is aborted.
import { rmSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { connect } from "holdfast-client";

const hf = await connect();
await hf.once(process.env.JOB, "1", async ({ signal }) => {
  signal.addEventListener("abort", () => rmSync("report", { force: true }));
  await writeFile("report", "900\n", { signal });
});
await hf.close();
