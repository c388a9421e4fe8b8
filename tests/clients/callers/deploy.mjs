// The program of the guide of release 0.5.0, which must keep working.
import { setTimeout as sleep } from "node:timers/promises";
import { withLock } from "./lock.mjs";

const urls = process.env.HOLDFAST_URLS.split(",");
const login = process.env.HOLDFAST_LOGIN; // NAME:PASSWORD, if the cluster needs it.
await withLock({ urls, login, name: "deploy", ttl: 60, wait: 30 }, async ({ token, signal }) => {
  console.log("deploying with token", token);
  await sleep(100, null, { signal });
});
