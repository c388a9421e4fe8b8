// Schedules three rounds as the leader, and campaigns again if it loses the leadership before.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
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

	round := 0
	election := hf.Election("scheduler", fmt.Sprint("process ", os.Getpid()))
	return election.Lead(ctx, func(ctx context.Context, h *holdfast.Held) error {
		for ; round < 3; round++ {
			fmt.Println("scheduling round", round, "with token", h.Token)
			select {
			case <-time.After(200 * time.Millisecond):
			case <-ctx.Done(): // lost, or asked to step down
				return ctx.Err()
			}
		}
		return nil // resigns
	})
}
