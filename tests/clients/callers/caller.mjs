// Uses lock.mjs as an application does. test_http_examples.py describes its arguments and output.
import { once } from "node:events";
import { withLock } from "../../../clients/http/lock.mjs";

const [urls, name, ttl, wait, login] = process.argv.slice(2);
const options = { urls: urls.split(","), name, ttl: Number(ttl), wait: Number(wait), login };
options.passwordFile = process.env.HOLDFAST_PASSWORD_FILE;

/** @type {(event: string, fields?: object) => void} */
const print = (event, fields) => console.log(JSON.stringify({ id: "work", event, ...fields }));

try {
  const result = await withLock(options, async ({ token, signal }) => {
    signal.onabort = () => print("cancelled");
    print("granted", { token });
    const [line] = await once(process.stdin, "data");
    signal.onabort = null;
    if (line.includes("cancel")) throw new Error("the work has failed");
    return token;
  });
  print("done", { result });
} catch (error) {
  console.error(error);
  print("done", { error: error.code ?? "work", message: error.message });
}
process.stdin.destroy();
