// The package loads wherever Node code does, and its errors are the same there.

import assert from "node:assert/strict";
import { test } from "node:test";
import { JEST_MODULES, NODES, run, startMember, write } from "./project.js";

const variables = { ETCDCTL_ENDPOINTS: await startMember() };

const IMPORT = 'import * as holdfast from "holdfast-client";';
const REQUIRE = 'const holdfast = require("holdfast-client");';
/** Gets an error from the client of one copy, and matches it with the classes of another. */
const DESCRIBE = `
async function describeBusy({ connect }, { Busy, HoldfastError, LockLost }) {
  const hf = await connect({ timeoutMs: 20_000 });
  const error = await hf.lock("a", () => hf.lock("a", { waitMs: 0 }, () => {}).catch((it) => it));
  await hf.close();
  const kinds = [Busy, HoldfastError, LockLost].map((it) => error instanceof it);
  return [error.name, error.constructor.name, error.code, ...kinds].join();
}`;
const EXPECTED = "Busy,Busy,busy,true,true,false";

const using = (first = "holdfast", second = first) =>
  `${DESCRIBE}\ndescribeBusy(${first}, ${second}).then(console.log);`;

async function check(node: string, ...words: string[]): Promise<void> {
  assert.equal(await run([node, ...words], variables), EXPECTED);
}

async function bundle(source: string, format: string, name: string): Promise<string> {
  const options = ["--bundle", "--minify", "--platform=node", `--format=${format}`];
  await run(["esbuild", source, ...options, `--outfile=${name}`]);
  return name;
}

for (const [age, node] of Object.entries(NODES)) {
  test(`the ${age} Node loads it by import, by require, and by both`, async () => {
    await check(node, write("imports.mjs", IMPORT + using()));
    await check(node, "--input-type=module", "--eval", IMPORT + using());
    // As in Node 20.5, which cannot require an ES module.
    await check(node, "--no-experimental-require-module", write("requires.cjs", REQUIRE + using()));
    const both = using("imported", "holdfast");
    const twice = `${REQUIRE} import("holdfast-client").then((imported) => { ${both} });`;
    await check(node, write("twice.cjs", twice));
  });
}

test("minified bundles keep the names of errors, and match those of each other", async () => {
  const imports = write("imports.mjs", IMPORT + using());
  await check(NODES.oldest, await bundle(imports, "esm", "bundle.mjs"));
  await check(NODES.oldest, await bundle(imports, "cjs", "bundle.cjs"));
  const start = write("start.cjs", `${REQUIRE} globalThis.shared = holdfast;`);
  const route = write("route.mjs", IMPORT + using("globalThis.shared", "holdfast"));
  await bundle(start, "cjs", "start.bundle.cjs");
  await bundle(route, "esm", "route.bundle.mjs");
  await check(NODES.oldest, "--require", "./start.bundle.cjs", "route.bundle.mjs");
});

test("Jest loads it, and its fake timers leave a lock alone", async () => {
  const tests = `${REQUIRE} ${DESCRIBE}
    test("errors", async () => expect(await describeBusy(holdfast, holdfast)).toBe("${EXPECTED}"));
    test("timers", async () => {
      const hf = await holdfast.connect({ timeoutMs: 20_000 });
      jest.useFakeTimers();
      await hf.lock("a", () => jest.runAllTimers());
      await hf.close();
    });`;
  write("uses.spec.js", tests);
  // Debian's Babel cannot find its parts outside of /usr/share, and these tests need none.
  const config = { testMatch: ["**/uses.spec.js"], testTimeout: 60_000, transform: {} };
  const options = ["--runInBand", "--no-cache", `--config=${JSON.stringify(config)}`];
  // Debian's Jest finds its modules by two settings of Debian's Node.
  const folders = JSON.stringify({ node_prefix: JEST_MODULES, node_relative_path: "." });
  const asDebian = `const variables = { ...process.config.variables, ...${folders} };
    Object.defineProperty(process, "config", { value: { ...process.config, variables } });`;
  const preload = ["--require", `./${write("debian.cjs", asDebian)}`];
  const jest = [NODES.oldest, ...preload, `${JEST_MODULES}/jest/bin/jest.js`, ...options];
  await run(jest, { ...variables, NODE_PATH: JEST_MODULES });
});

test("TypeScript finds its declarations from both kinds of module, without further types", async () => {
  const code = `import { Busy, connect } from "holdfast-client";
    export const use = async (): Promise<number> => (await connect()).lock("a", (it) => it.token);
    connect().then((it) => process.once("SIGTERM", it.close.bind(it)));
    export const codeOf = (it: unknown): "busy" | null => (it instanceof Busy ? it.code : null);`;
  const compilerOptions = {
    ...{ module: "node16", target: "es2022", strict: true, noEmit: true },
    // Only the package's reference can then give `process` a type.
    ...{ types: [], skipLibCheck: true },
  };
  const files = [write("uses.cts", code), write("uses.mts", code)];
  write("tsconfig.json", JSON.stringify({ compilerOptions, files }));
  await run(["tsc"]);
});
