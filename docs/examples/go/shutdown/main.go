// Lets a running job finish after SIGTERM: see docs/guide/go.md.
//
// Add your own nextJob, which returns the id of the next job, and work, which runs it.
package main

import (
	"context"
	"errors"
	"log"
	"os"
	"os/signal"
	"syscall"

	"holdfast.invalid/holdfast"
)

func serve(ctx context.Context, hf *holdfast.Client) {
	for {
		_, err := hf.Once("billing/invoices", nextJob()).Do(ctx, func(ctx context.Context, a *holdfast.Attempt) error {
			return work(ctx, a.ID)
		})
		if errors.Is(err, holdfast.ErrClosed) {
			return // Another instance continues.
		} else if err != nil {
			log.Println(err)
		}
	}
}

func main() {
	stopping, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	hf, err := holdfast.Connect(stopping, holdfast.FromEnv())
	if err != nil {
		log.Fatal(err)
	}
	go serve(context.Background(), hf) // The context of the signal would stop the jobs at once.
	<-stopping.Done()
	if err := hf.Close(); err != nil {
		log.Fatal(err)
	}
}
