// Without `cacert`, the package trusts the authorities that the process trusts.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { type AddressInfo, connect } from "node:net";
import { resolve } from "node:path";
import { pipeline } from "node:stream";
import { after, test } from "node:test";
import { createServer } from "node:tls";
import { NODES, run, startMember, write } from "./project.js";

const [CA, INTERMEDIATE] = [resolve("root.crt"), resolve("intermediate.crt")];
const member = new URL(await startMember());

/** Returns the certificate in PEM. */
async function issue(name: string, issuer?: string): Promise<string> {
  await run([
    ...["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"],
    ...["-subj", `/CN=${name}`, "-addext", "subjectAltName=IP:127.0.0.1"],
    ...(issuer ? ["-CA", `${issuer}.crt`, "-CAkey", `${issuer}.key`] : []),
    ...["-noenc", "-keyout", `${name}.key`, "-out", `${name}.crt`],
  ]);
  return readFileSync(`${name}.crt`, "utf8");
}

await issue("root");
const chain = await issue("intermediate", "root");
const cert = (await issue("member", "intermediate")) + chain;
const identity = { cert, key: readFileSync("member.key") };
const proxy = createServer({ ...identity, ALPNProtocols: ["h2"] }, (socket) => {
  // A connection may end in any way.
  pipeline(socket, connect(Number(member.port), member.hostname), socket, () => {});
});
await once(proxy.listen(0, "127.0.0.1"), "listening");
after(() => proxy.close());
const { port } = proxy.address() as AddressInfo;

/** Prints whether the process itself, and then the package, trusts the member. */
const program = write(
  "trusts.mjs",
  `import { once } from "node:events";
  import { readFileSync } from "node:fs";
  import tls from "node:tls";
  import { connect } from "holdfast-client";
  const { OWN_CA, TIMEOUT } = process.env;
  if (OWN_CA) tls.setDefaultCACertificates([readFileSync(OWN_CA, "utf8")]);
  const socket = tls.connect(${port}, "127.0.0.1");
  console.log(await once(socket, "secureConnect").then(() => true, () => false));
  socket.destroy();
  const client = connect({ endpoints: "https://127.0.0.1:${port}", timeoutMs: Number(TIMEOUT) });
  console.log(await client.then((it) => it.close()).then(() => true, () => false));`,
);

type Way = [name: string, flags: string[], variables: object];
const EVERYWHERE: Way[] = [
  ["NODE_EXTRA_CA_CERTS", [], { NODE_EXTRA_CA_CERTS: CA }],
  ["--use-openssl-ca", ["--use-openssl-ca"], { SSL_CERT_FILE: CA }],
];
const RECENTLY: Way[] = [
  ["--use-system-ca", ["--use-system-ca"], { SSL_CERT_FILE: CA }],
  ["NODE_OPTIONS", [], { NODE_OPTIONS: "--use-system-ca", SSL_CERT_FILE: CA }],
  ["NODE_USE_SYSTEM_CA", [], { NODE_USE_SYSTEM_CA: "1", SSL_CERT_FILE: CA }],
  ["setDefaultCACertificates", [], { OWN_CA: CA }],
];

for (const [age, node] of Object.entries(NODES)) {
  for (const [name, flags, variables] of [...EVERYWHERE, ...(age === "newest" ? RECENTLY : [])]) {
    test(`the ${age} Node trusts an authority by ${name}`, async () => {
      const trusted = await run([node, ...flags, program], { ...variables, TIMEOUT: "20000" });
      assert.equal(trusted, "true\ntrue");
    });
  }

  test(`on the ${age} Node, the package needs no root above a trusted authority`, async () => {
    const variables = { SSL_CERT_FILE: INTERMEDIATE, TIMEOUT: "20000" };
    assert.match(await run([node, "--use-openssl-ca", program], variables), /\ntrue$/);
    if (age === "oldest") return;
    const extra = { NODE_EXTRA_CA_CERTS: INTERMEDIATE, TIMEOUT: "20000" };
    assert.match(await run([node, program], extra), /\ntrue$/);
  });

  test(`the ${age} Node trusts no other authority`, async () => {
    assert.equal(await run([node, program], { TIMEOUT: "1000" }), "false\nfalse");
  });
}
