// A service whose traces lead from a slow request to the one that blocks it: see docs/reference/libraries.md.
// It needs the package prom-client, and prints its spans as lines of JSON. With OpenTelemetry, replace
// `current.getStore()` by `trace.getActiveSpan()?.spanContext()`, and `printSpan` by `tracer.startSpan`.
import { AsyncLocalStorage } from "node:async_hooks";
import { randomBytes } from "node:crypto";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import { Busy, createClient } from "holdfast-client";
import { Histogram, register } from "prom-client";

const current = new AsyncLocalStorage();
const newId = (bytes) => randomBytes(bytes).toString("hex");
const printSpan = (span) => console.log(JSON.stringify({ ...span, endTime: new Date() }));

/** Other programs can set any label, so this returns nothing unless it is a W3C traceparent. */
function contextOf(traceparent = "") {
  const match = /^00-([0-9a-f]{32})-([0-9a-f]{16})-[0-9a-f]{2}$/.exec(traceparent);
  return match ? { traceId: match[1], spanId: match[2] } : undefined;
}

// A lock's name or label would make a time series for each customer or request.
const seconds = new Histogram({
  name: "app_lock_seconds",
  help: "How long requests have waited for locks, and held them.",
  labelNames: ["phase", "kind", "outcome"],
});

/** @param {import("holdfast-client").LockEvent} event */
function onLock(event) {
  const { phase, kind, outcome, obstacle } = event;
  const span = current.getStore();
  if (phase === "requested") {
    if (span) event.label ||= `00-${span.traceId}-${span.spanId}-01`;
    return;
  }
  const ms = phase === "waited" ? event.waitedMs : event.heldMs;
  seconds.observe({ phase, kind, outcome }, ms / 1000);
  if (phase !== "waited" || !span) return;
  const holder = contextOf(obstacle?.holder?.label);
  printSpan({
    name: "wait for lock",
    traceId: span.traceId,
    spanId: newId(8),
    parentSpanId: span.spanId,
    startTime: event.requestedAt,
    attributes: {
      "holdfast.names": event.names,
      "holdfast.outcome": outcome,
      "holdfast.holder.owner": obstacle?.holder?.owner,
      "holdfast.holder.trace_id": holder?.traceId,
    },
    links: holder ? [{ context: holder }] : [],
  });
}

const hf = createClient({ onLock });

/** A slow upload keeps the customer's lock, and all other requests of that customer wait. */
async function serve(request) {
  const customer = /^\/customers\/(\d+)$/.exec(request.url)?.[1];
  if (!customer) return 404;
  try {
    await hf.lock(`shop/customer/${customer}`, { waitMs: 60_000 }, async (held) => {
      await held.put(`shop/orders/${customer}`, await text(request));
    });
    return 204;
  } catch (error) {
    console.error(error);
    return error instanceof Busy ? 409 : 500;
  }
}

createServer(async (request, response) => {
  if (request.url === "/metrics") {
    response.setHeader("content-type", register.contentType).end(await register.metrics());
    return;
  }
  const [parent, startTime] = [contextOf(request.headers.traceparent), new Date()];
  const span = { traceId: parent?.traceId ?? newId(16), spanId: newId(8) };
  const status = await current.run(span, serve, request);
  printSpan({ name: request.url, ...span, parentSpanId: parent?.spanId, startTime });
  response.writeHead(status).end();
}).listen(process.env.PORT ?? 8080, "127.0.0.1");
