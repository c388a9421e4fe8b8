// As counter.py.
import { createInterface } from "node:readline";
import { connect } from "holdfast-client";

const hf = await connect();
for await (const name of createInterface({ input: process.stdin })) {
  const asked = Date.now();
  const [value, ...times] = await hf.lock(name, async (held) => {
    const granted = Date.now();
    const value = Number((await held.get(`${name}.count`)) ?? 0) + 1;
    const read = Date.now();
    await held.put(`${name}.count`, String(value));
    return [value, granted, read, Date.now()];
  });
  console.log([value, asked, ...times, Date.now()].join(" "));
}
await hf.close();
