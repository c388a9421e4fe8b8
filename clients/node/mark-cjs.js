// Makes Node and TypeScript read dist/cjs as CommonJS, and gives it the package's declarations.

import { copyFileSync, readdirSync, writeFileSync } from "node:fs";

writeFileSync("dist/cjs/package.json", '{ "type": "commonjs" }\n');
for (const name of readdirSync("dist/src")) {
  if (name.endsWith(".d.ts")) copyFileSync(`dist/src/${name}`, `dist/cjs/${name}`);
}
