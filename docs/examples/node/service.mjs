// A service with a leader, live settings and sharded consumers: see docs/guide/node.md.
import { setTimeout as sleep } from "node:timers/promises";
import { Closed, createClient } from "holdfast-client";

const hf = createClient();
for (const name of ["SIGTERM", "SIGINT"]) {
  process.once(name, () => hf.close().catch(console.error));
}
try {
  const config = await hf.view("config/", { waitMs: Infinity });
  const leading = hf.lead("scheduler", { value: "10.0.0.7:8080" }, async (term) => {
    for await (const { values } of hf.watch("config/", { signal: term.signal })) {
      await term.put("schedule", values.get("config/color") ?? "none");
    }
  });
  const consuming = hf.shards("consumers", { count: 4 }, async (shard) => {
    for (;;) {
      const color = config.snapshot().values.get("config/color") ?? "none";
      await shard.put(`colors/${shard.number}`, color); // Refused once another process has the shard.
      await sleep(1000, null, { signal: shard.signal });
    }
  });
  await Promise.all([leading, consuming]);
} catch (error) {
  if (!(error instanceof Closed)) throw error;
}
