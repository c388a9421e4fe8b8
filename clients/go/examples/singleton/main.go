// Runs a job in one process at a time. The others skip it.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"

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

	err = hf.Lock("nightly-report").Try().Do(ctx, func(ctx context.Context, h *holdfast.Held) error {
		fmt.Println("writing the report with token", h.Token)
		return h.Put(ctx, "reports/latest", "done") // refused if the lock is lost
	})
	if errors.Is(err, holdfast.ErrBusy) {
		fmt.Println("skipped:", err)
		return nil
	}
	return err
}
