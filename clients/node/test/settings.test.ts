import assert from "node:assert/strict";
import { test } from "node:test";
import { type Options, resolveSettings } from "../src/settings.js";

test("endpoints get their scheme and port", () => {
  const endpoints = (variables: Record<string, string>) =>
    resolveSettings({ listedOrder: true }, variables).endpoints.join(" ");
  assert.equal(endpoints({ ETCDCTL_ENDPOINTS: "" }), "http://127.0.0.1:2379");
  assert.equal(
    endpoints({ ETCDCTL_ENDPOINTS: "a, [::1],http://b:80/,c:443", ETCDCTL_CACERT: "ca" }),
    "https://a:2379 https://[::1]:2379 http://b:80 https://c:443",
  );
});

test("the order of the endpoints is random unless it is listed", () => {
  const firsts = (order: string) => {
    const variables = { ETCDCTL_ENDPOINTS: "a,b,c", HOLDFAST_ENDPOINT_ORDER: order };
    return new Set(Array.from({ length: 200 }, () => resolveSettings({}, variables).endpoints[0]));
  };
  assert.deepEqual([firsts("").size, firsts("listed").size], [3, 1]);
});

test("a password in an option overrides the variables", () => {
  const variables = { ETCDCTL_USER: "app", HOLDFAST_PASSWORD_FILE: "/file" };
  const login = (options: Options) => resolveSettings(options, variables).login;
  assert.deepEqual([login({})?.user, login({})?.file?.path], ["app", "/file"]);
  assert.deepEqual(login({ password: "given" }), { user: "app", password: "given" });
  assert.deepEqual(login({ user: "me:a:b" }), { user: "me", password: "a:b" });
});

test("wrong options are refused, and no message has a password", () => {
  const wrong: Options[] = [
    { endpoints: [] },
    { endpoints: "http://app:hidden@a" },
    { endpoints: "a/path" },
    { endpoints: "unix://a" },
    { ttlMs: 30 },
    { ttlMs: Number.NaN },
    { graceMs: 15_001 },
    { timeoutMs: 0 },
    { owner: "é".repeat(129) },
    { cert: "cert" },
    { user: "app" },
    { user: "app:hidden", passwordFile: "file" },
  ];
  for (const options of wrong) {
    const failure = { code: "invalid", message: /^(?!.*hidden)/ };
    assert.throws(() => resolveSettings(options, {}), failure, JSON.stringify(options));
  }
});
