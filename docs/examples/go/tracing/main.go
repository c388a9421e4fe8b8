// Connects the locks of a service to OpenTelemetry and Prometheus: see docs/reference/libraries.md. Copy hook.go into your program.
//
// This service prints its spans. Start it with an address, and send two requests for one customer:
//
//	go run . 127.0.0.1:8080
//	curl -T - '127.0.0.1:8080/invoice?customer=7'    # holds the lock until you press Ctrl-D
//	curl -d paid '127.0.0.1:8080/invoice?customer=7' # its span "lock wait" links to the first request
//	curl 127.0.0.1:8080/metrics
package main

import (
	"context"
	"io"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/exporters/stdout/stdouttrace"
	"go.opentelemetry.io/otel/propagation"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"

	"holdfast.invalid/holdfast"
)

// storeInvoice reads the body under the lock, so a slow upload keeps the customer's other requests waiting.
func storeInvoice(hf *holdfast.Client) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		// In a larger service, otelhttp starts this span.
		ctx := propagation.TraceContext{}.Extract(r.Context(), propagation.HeaderCarrier(r.Header))
		ctx, span := otel.Tracer("invoices").Start(ctx, "store invoice")
		defer span.End()
		customer := r.URL.Query().Get("customer")
		err := hf.Lock("customer/"+customer).Wait(10*time.Second).Do(ctx, func(ctx context.Context, h *holdfast.Held) error {
			invoice, err := io.ReadAll(http.MaxBytesReader(w, r.Body, 1<<20))
			if err != nil {
				return err
			}
			return h.Put(ctx, "invoice/"+customer, string(invoice))
		})
		if err != nil {
			log.Println(err)
			http.Error(w, "try again later", http.StatusServiceUnavailable)
		}
	}
}

func serve(ctx context.Context, address string) error {
	exporter, err := stdouttrace.New()
	if err != nil {
		return err
	}
	provider := sdktrace.NewTracerProvider(sdktrace.WithBatcher(exporter))
	defer provider.Shutdown(context.Background())
	otel.SetTracerProvider(provider)

	config := holdfast.FromEnv()
	config.OnLock = onLock
	hf, err := holdfast.Connect(ctx, config)
	if err != nil {
		return err
	}
	defer hf.Close()

	http.Handle("/invoice", storeInvoice(hf))
	http.Handle("/metrics", promhttp.Handler())
	server, failed := &http.Server{Addr: address}, make(chan error, 1)
	go func() { failed <- server.ListenAndServe() }()
	select {
	case err := <-failed:
		return err
	case <-ctx.Done():
		return server.Shutdown(context.Background())
	}
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: tracing HOST:PORT")
	}
	stopping, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	context.AfterFunc(stopping, stop) // A second signal ends the process at once.
	if err := serve(stopping, os.Args[1]); err != nil {
		log.Fatal(err)
	}
}
