// No error shows a secret that was given in the wrong place, not even in its causes.

import assert from "node:assert/strict";
import { test } from "node:test";
import { inspect } from "node:util";
import { InvalidArgument } from "../src/errors.js";
import { type Options, resolveSettings } from "../src/settings.js";
import { loadLogin, loadTrust } from "../src/worker/files.js";

const MARK = "Hush";
const PEM = `-----BEGIN PRIVATE KEY-----\nMIGH${MARK}AgEA/MBMG\n-----END PRIVATE KEY-----\n`;
/** A bare word is a valid host. */
const NO_HOSTS = [
  PEM,
  PEM.replaceAll("\n", "\\n"),
  `LS0t${MARK.repeat(20)}`,
  `MIIE${MARK.repeat(20)}`,
  `eyJhbGciOiJIUzI1NiJ9.eyJ${MARK}.c2ln`,
  `app:${MARK}`,
  `a/${MARK}+b==`,
  `https://app:${MARK}@db/ca.pem`,
];
const SECRETS = [...NO_HOSTS, MARK, MARK.repeat(2000), `${MARK}\0`];

async function failureOf(options: object, variables: Record<string, string> = {}): Promise<string> {
  try {
    const settings = resolveSettings(options as Options, variables);
    await loadLogin(settings, () => {});
    await loadTrust(settings);
  } catch (error) {
    assert.ok(error instanceof InvalidArgument, inspect(error));
    return inspect(error);
  }
  assert.fail(`${inspect(options)} and ${inspect(variables)} are accepted`);
}

async function assertHidden(name: string, ...given: Parameters<typeof failureOf>): Promise<void> {
  const text = await failureOf(...given);
  assert.doesNotMatch(text, new RegExp(MARK, "i"));
  assert.ok(text.includes(name), text);
}

test("in place of a file", async () => {
  const files = [
    ["cacert", "ETCDCTL_CACERT", {}],
    ["cert", "ETCDCTL_CERT", { ETCDCTL_KEY: "/dev/null" }],
    ["key", "ETCDCTL_KEY", { ETCDCTL_CERT: "/dev/null" }],
    ["passwordFile", "HOLDFAST_PASSWORD_FILE", { ETCDCTL_USER: "app" }],
  ] as const;
  for (const [option, variable, others] of files) {
    await assertHidden(variable, { [option]: Buffer.from(PEM) }, others);
    for (const secret of SECRETS) {
      await assertHidden(variable, { [option]: secret }, others);
      await assertHidden(variable, {}, { ...others, [variable]: secret });
    }
  }
});

test("in place of an endpoint, a user, a choice or a number", async () => {
  for (const secret of [...NO_HOSTS, `https://a/v3?token=${MARK}`]) {
    await assertHidden("endpoint", { endpoints: ["a", secret] });
    await assertHidden("endpoint", {}, { ETCDCTL_ENDPOINTS: secret });
  }
  for (const secret of SECRETS) {
    const user = secret.replaceAll(":", "");
    await assertHidden("user", { user });
    await assertHidden("user", {}, { ETCDCTL_USER: user });
    await assertHidden("ORDER", {}, { HOLDFAST_ENDPOINT_ORDER: secret });
    for (const option of ["ttlMs", "graceMs", "timeoutMs", "watchdogMs"]) {
      await assertHidden(option, { [option]: secret });
    }
  }
});

test("a host is not taken for a token", () => {
  assert.ok(resolveSettings({ endpoints: "surveyJobs.prod.invalid:2379" }, {}));
});

test("what is evidently a path, an address or a number is shown", async () => {
  for (const cacert of ["/missing/ca", "./missing", "missing/ca.pem", "src/missing"]) {
    assert.match(await failureOf({ cacert }), /missing.*no such file/);
  }
  assert.match(await failureOf({ endpoints: "unix://a" }), /unix:\/\/a/);
  assert.match(await failureOf({ timeoutMs: "5000" }), /must be a number.*not the string "5000"/);
});
