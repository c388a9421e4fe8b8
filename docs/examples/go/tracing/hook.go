package main

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"holdfast.invalid/holdfast"
)

var (
	tracer = otel.Tracer("holdfast")
	waits  = histogram("lock_wait_seconds", "How long requests have waited for a lock.")
	holds  = histogram("lock_hold_seconds", "How long locks were held.")
)

// The name of the lock is no dimension, because each customer would add a time series.
func histogram(name, help string) *prometheus.HistogramVec {
	options := prometheus.HistogramOpts{Name: name, Help: help, Buckets: prometheus.ExponentialBuckets(0.001, 4, 10)}
	return promauto.NewHistogramVec(options, []string{"kind", "outcome"})
}

// onLock labels each request with the current span, and records its wait and its hold.
func onLock(ctx context.Context, e *holdfast.LockEvent) {
	switch e.Phase {
	case holdfast.PhaseRequested:
		if e.Label == "" {
			headers := propagation.MapCarrier{}
			propagation.TraceContext{}.Inject(ctx, headers)
			e.Label = headers["traceparent"]
		}
	case holdfast.PhaseWaited:
		waits.WithLabelValues(string(e.Kind), string(e.Outcome)).Observe(e.Waited.Seconds())
		recordSpan(ctx, e, "lock wait", e.RequestedAt, e.Waited, describeHolder(e.Obstacle)...)
	case holdfast.PhaseHeld:
		holds.WithLabelValues(string(e.Kind), string(e.Outcome)).Observe(e.Held.Seconds())
		recordSpan(ctx, e, "lock hold", e.RequestedAt.Add(e.Waited), e.Held)
	}
}

func recordSpan(ctx context.Context, e *holdfast.LockEvent, name string, start time.Time, length time.Duration, options ...trace.SpanStartOption) {
	_, span := tracer.Start(ctx, name, append(options, trace.WithTimestamp(start))...)
	span.SetAttributes(attribute.StringSlice("lock.names", e.Names), attribute.String("lock.outcome", string(e.Outcome)))
	if e.Err != nil {
		span.SetStatus(codes.Error, e.Err.Error())
	}
	span.End(trace.WithTimestamp(start.Add(length)))
}

// describeHolder links a wait to the trace of the request that was in its way.
func describeHolder(obstacle *holdfast.Obstacle) []trace.SpanStartOption {
	if obstacle == nil {
		return nil
	}
	options := []trace.SpanStartOption{trace.WithAttributes(
		attribute.String("lock.holder.owner", obstacle.Owner),
		attribute.String("lock.holder.label", obstacle.Label),
	)}
	headers := propagation.MapCarrier{"traceparent": obstacle.Label}
	if holder := trace.SpanContextFromContext(propagation.TraceContext{}.Extract(context.Background(), headers)); holder.IsValid() {
		options = append(options,
			trace.WithLinks(trace.Link{SpanContext: holder}),
			trace.WithAttributes(attribute.String("lock.holder.trace_id", holder.TraceID().String())),
		)
	}
	return options
}
