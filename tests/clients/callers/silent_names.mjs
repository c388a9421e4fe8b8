// Holds a lock while its name server is silent, and then closes. test_node.py runs it beside the
// installed package, in a network of its own whose name server is 127.0.0.1, with the search domain
// `test`. That server ignores names outside this domain, and the argument is the member's name.
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { connect, startTestMember } from "holdfast-client";

const TYPE_A = 1;
const HEADER_BYTES = 12;
// The name of the question, A, IN, no time to live, and 127.0.0.1.
const RECORD = Buffer.from("c00c000100010000000000047f000001", "hex");

const host = process.argv[2];
let isSilent = false;
const names = createSocket("udp4");
names.on("message", (query, sender) => {
  const end = query.indexOf(0, HEADER_BYTES) + 5;
  if (!query.includes("\x04test")) return;
  const records = query.readUInt16BE(end - 4) === TYPE_A ? [RECORD] : [];
  const header = Buffer.from([query[0], query[1], 0x81, 0x80, 0, 1, 0, records.length, 0, 0, 0, 0]);
  const answer = Buffer.concat([header, query.subarray(HEADER_BYTES, end), ...records]);
  if (!isSilent) names.send(answer, sender.port, sender.address);
  names.emit("question");
});
await once(names.bind(53, "127.0.0.1"), "listening");

const member = await startTestMember();
const endpoints = member.endpoint.replace("127.0.0.1", host);
const hf = await connect({ endpoints, ttlMs: 12_000, timeoutMs: 20_000 });
await hf.lock("a", async () => {
  // Only getaddrinfo can find a short name, and that cannot be cancelled.
  isSilent = host.endsWith(".test");
  // The session then needs a new connection, and so asks for the name.
  const asked = once(names, "question");
  await member.interrupt();
  await member.resume();
  await asked;
});
await hf.close();
await member.close();
names.unref();
console.log("closed");
