// Runs five exports, of which at most three run at a time in all processes together.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"holdfast.invalid/holdfast"
)

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	hf, err := holdfast.Connect(ctx, holdfast.FromEnv())
	if err != nil {
		return err
	}
	defer hf.Close()

	results := make(chan error)
	for job := range 5 {
		go func() {
			results <- hf.Semaphore("exports", 3).Do(ctx, func(ctx context.Context, h *holdfast.Held) error {
				fmt.Println("export", job, "runs in slot", h.Slot, "with token", h.Token)
				select {
				case <-time.After(200 * time.Millisecond): // the export
				case <-ctx.Done():
				}
				return ctx.Err()
			})
		}()
	}
	for range 5 {
		err = errors.Join(err, <-results)
	}
	return err
}
