import assert from "node:assert/strict";
import { once } from "node:events";
import { constants, createServer, type ServerHttp2Stream } from "node:http2";
import type { AddressInfo } from "node:net";
import { type TestContext, test } from "node:test";
import { deferred } from "../src/clock.js";
import { Stop } from "../src/stop.js";
import { dialer } from "../src/worker/http.js";
import { NotSent } from "../src/worker/wire.js";

const JSON_HEAD = { ":status": 200, "content-type": "application/json" };
const NGINX_STREAMS = 128;
/** Only a failing test takes this long. */
const PATIENCE = { timeout: 60_000 };

async function connected(context: TestContext, serve: (stream: ServerHttp2Stream) => void) {
  const server = createServer({ settings: { maxConcurrentStreams: NGINX_STREAMS } });
  // A reset is an error of the server's stream too.
  server.on("stream", (stream) => serve(stream.on("error", () => {}).resume()));
  await once(server.listen(0, "127.0.0.1"), "listening");
  const endpoint = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const connection = dialer(() => assert.fail("it needs no TLS")).dial(endpoint);
  const stop = new Stop();
  context.after(() => {
    stop.abort();
    connection.retire();
    server.close();
  });
  return { connection, stop, send: () => connection.send({ path: "/", body: {} }, stop) };
}

test("more requests can be open than a proxy allows streams", PATIENCE, async (context) => {
  const count = NGINX_STREAMS + 1;
  const open: ServerHttp2Stream[] = [];
  const { send } = await connected(context, (stream) => {
    if (open.push(stream) < count) return;
    for (const waiting of open) {
      waiting.respond(JSON_HEAD);
      waiting.end("{}");
    }
  });
  const responses = await Promise.all(Array.from({ length: count }, send));
  assert.ok(responses.every((it) => it.status === 200));
});

test("a complete exchange sends no reset", PATIENCE, async (context) => {
  const served = deferred<ServerHttp2Stream>();
  const { send } = await connected(context, (stream) => {
    served.resolve(stream);
    stream.on("end", () => {
      stream.respond(JSON_HEAD);
      stream.end("{}");
    });
  });
  const first = send();
  // The streams of both sides share the method that resets them.
  const shared: ServerHttp2Stream = Object.getPrototypeOf(
    Object.getPrototypeOf(await served.promise),
  );
  const close = context.mock.method(shared, "close");
  await first;
  await send();
  const codes = close.mock.calls.map((it) => it.arguments[0]);
  assert.ok(!codes.includes(constants.NGHTTP2_CANCEL));
});

test("only a refused stream is certainly not processed", PATIENCE, async (context) => {
  const faults: ((stream: ServerHttp2Stream) => void)[] = [
    (stream) => stream.close(constants.NGHTTP2_REFUSED_STREAM),
    (stream) => stream.close(constants.NGHTTP2_INTERNAL_ERROR),
    (stream) => {
      stream.respond(JSON_HEAD);
      stream.end('{"half":');
    },
    (stream) => stream.session?.destroy(),
    (stream) => stream.session?.goaway(constants.NGHTTP2_REFUSED_STREAM, stream.id),
  ];
  for (const [index, fault] of faults.entries()) {
    const { send } = await connected(context, fault);
    await assert.rejects(send(), (error) => error instanceof NotSent === (index === 0));
  }
});

test("a retired connection serves its open request, and then closes", PATIENCE, async (context) => {
  const arrived = deferred<ServerHttp2Stream>();
  const { connection, send } = await connected(context, arrived.resolve);
  const response = send();
  const stream = await arrived.promise;
  const closed = new Promise((resolve) => stream.session?.on("close", resolve));
  connection.retire();
  await assert.rejects(send(), NotSent);
  stream.respond(JSON_HEAD);
  stream.end('{"message": "late"}');
  assert.equal((await response).body.message, "late");
  await closed;
});

test(
  "lines may span chunks, and closing them frees their connection",
  PATIENCE,
  async (context) => {
    const arrived = deferred<ServerHttp2Stream>();
    const { connection, stop } = await connected(context, (stream) => {
      stream.respond(JSON_HEAD);
      stream.write(Buffer.from('{"message":"one"}\n{"message":"ü').subarray(0, -1));
      arrived.resolve(stream);
    });
    const { lines } = await connection.send({ path: "/", isStream: true }, stop);
    const stream = await arrived.promise;
    const closed = new Promise((resolve) => stream.session?.on("close", resolve));
    connection.retire();
    assert.deepEqual(await lines?.next(), { message: "one" });
    stream.write(Buffer.from('ü"}\n{"unread":1}\n').subarray(1));
    assert.deepEqual(await lines?.next(), { message: "ü" });
    lines?.close();
    await closed;
  },
);
