"""Shows locks in OpenTelemetry's traces and Prometheus's metrics: see docs/reference/libraries.md.

Pass `on_lock` to each client, for threads or asyncio. Each request then has its `traceparent` as
its label, and each wait becomes a span that links to the span of the holder.

To try it, run `pip install opentelemetry-sdk prometheus-client`, and then this file.
"""

from contextlib import suppress

import holdfast_client
from holdfast_client import LockEvent
from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from prometheus_client import Histogram, generate_latest

# The names of locks are no labels of metrics, because each would create its own series.
LABELS = ("kind", "outcome")
BUCKETS = (0.005, 0.025, 0.1, 0.5, 2.5, 10, 60, 600)
WAITS = Histogram("holdfast_client_wait_seconds", "Waits for locks.", LABELS, buckets=BUCKETS)
HOLDS = Histogram("holdfast_client_hold_seconds", "Holds of locks.", LABELS, buckets=BUCKETS)

tracer = trace.get_tracer("holdfast")
w3c = TraceContextTextMapPropagator()


def on_lock(event: LockEvent) -> None:
    match event.phase:
        case "requested":
            headers: dict[str, str] = {}
            w3c.inject(headers)
            event.label = event.label or headers.get("traceparent", "")
        case "waited":
            WAITS.labels(event.kind, event.outcome).observe(event.waited)
            trace_wait(event)
        case "held":
            HOLDS.labels(event.kind, event.outcome).observe(event.held)


def trace_wait(event: LockEvent) -> None:
    """Records the wait, which has just ended, as a child of the current span."""
    attributes = {"holdfast.lock": ", ".join(event.names), "holdfast.outcome": str(event.outcome)}
    links = []
    if obstacle := event.obstacle:
        attributes["holdfast.holder.owner"] = obstacle.owner
        attributes["holdfast.holder.label"] = obstacle.label
        context = w3c.extract({"traceparent": obstacle.label}, Context())
        # The holder may have another kind of label, or none.
        if (holder := trace.get_current_span(context).get_span_context()).is_valid:
            attributes["holdfast.holder.trace_id"] = trace.format_trace_id(holder.trace_id)
            links.append(trace.Link(holder))
    start_ns = int(event.requested_at * 1e9)
    span = tracer.start_span("lock wait", attributes=attributes, links=links, start_time=start_ns)
    if event.outcome in ("busy", "failed"):
        span.set_status(trace.StatusCode.ERROR, str(event.error))
    span.end(start_ns + int(event.waited * 1e9))


def main() -> None:
    """Lets one request block another, and prints the spans and the metrics."""
    provider = TracerProvider()
    # A batch is exported in the background, so the hook stays quick.
    provider.add_span_processor(BatchSpanProcessor(ConsoleSpanExporter()))
    trace.set_tracer_provider(provider)
    with (
        holdfast_client.connect(on_lock=on_lock) as hf,
        tracer.start_as_current_span("slow request"),
        hf.lock("customer/7"),
        tracer.start_as_current_span("other request", context=Context()),
        suppress(holdfast_client.Busy),
    ):
        hf.lock("customer/7", wait=0.1).acquire()
    provider.shutdown()
    print(generate_latest().decode())


if __name__ == "__main__":
    main()
