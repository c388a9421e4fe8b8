//! Connects a client's hook to OpenTelemetry and Prometheus: see docs/reference/libraries.md.
//!
//! Each request is labelled with its trace. A wait becomes a span that links to the holder's span, so a slow request leads to
//! the one that has blocked it. Add the crates `opentelemetry` and `prometheus`, install your tracer provider, and call
//! `instrument(Config::from_env()?, &registry)?.connect()`.

use holdfast_client::{Config, LockEvent, LockOutcome, LockPhase};
use opentelemetry::trace::{
    Link, Span, SpanContext, SpanId, Status, TraceContextExt, TraceFlags, TraceId, Tracer,
};
use opentelemetry::{Context, KeyValue, global};
use prometheus::{HistogramOpts, HistogramVec, Registry};

pub fn instrument(config: Config, registry: &Registry) -> prometheus::Result<Config> {
    let histogram = |name: &str, help: &str| -> prometheus::Result<HistogramVec> {
        let buckets = vec![0.01, 0.1, 1.0, 10.0, 60.0, 600.0];
        // The names of locks are no labels here, because there may be millions of them.
        let histogram =
            HistogramVec::new(HistogramOpts::new(name, help).buckets(buckets), &["outcome"])?;
        registry.register(Box::new(histogram.clone()))?;
        Ok(histogram)
    };
    let waits = histogram("lock_wait_seconds", "How long requests have waited for locks.")?;
    let holds = histogram("lock_hold_seconds", "How long locks were held.")?;
    Ok(config.on_lock(move |event| {
        let outcome = event.outcome.map_or("", LockOutcome::as_str);
        match event.phase {
            LockPhase::Requested if event.label.is_empty() => event.label = traceparent(),
            LockPhase::Waited => {
                waits.with_label_values(&[outcome]).observe(event.waited.as_secs_f64());
                record_wait(event, outcome);
            }
            LockPhase::Held => {
                holds.with_label_values(&[outcome]).observe(event.held.as_secs_f64())
            }
            _ => {}
        }
    }))
}

/// Adds the wait to the current trace.
fn record_wait(event: &LockEvent, outcome: &'static str) {
    let names = Vec::from_iter(event.names.iter().map(|name| String::from_utf8_lossy(name)));
    let mut attributes =
        vec![KeyValue::new("lock.name", names.join(" ")), KeyValue::new("lock.outcome", outcome)];
    let mut links = Vec::new();
    if let Some(holder) = event.obstacle.as_ref().and_then(|it| it.holder.as_ref()) {
        attributes.push(KeyValue::new("lock.holder.owner", holder.owner.clone()));
        attributes.push(KeyValue::new("lock.holder.label", holder.label.clone()));
        if let Some(span) = parse_traceparent(&holder.label) {
            attributes.push(KeyValue::new("lock.holder.trace_id", span.trace_id().to_string()));
            links.push(Link::with_context(span));
        }
    }
    let tracer = global::tracer("holdfast");
    let builder = tracer.span_builder("wait for lock").with_start_time(event.requested_at);
    let mut span = builder.with_attributes(attributes).with_links(links).start(&tracer);
    if let Some(error) = &event.error {
        span.set_status(Status::error(error.to_string()));
    }
    span.end_with_timestamp(event.requested_at + event.waited);
}

/// The current span in the form of W3C Trace Context, or nothing.
fn traceparent() -> String {
    let span = Context::current().span().span_context().clone();
    match span.is_valid() {
        true => format!("00-{}-{}-{:02x}", span.trace_id(), span.span_id(), span.trace_flags()),
        false => String::new(),
    }
}

/// `None` for any other label.
fn parse_traceparent(label: &str) -> Option<SpanContext> {
    let ["00", trace, span, flags] = Vec::from_iter(label.split('-'))[..] else { return None };
    let (trace, span) = (TraceId::from_hex(trace).ok()?, SpanId::from_hex(span).ok()?);
    let flags = TraceFlags::new(u8::from_str_radix(flags, 16).ok()?);
    Some(SpanContext::new(trace, span, flags, true, Default::default())).filter(|it| it.is_valid())
}
