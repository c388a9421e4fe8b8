// Shares eight shards with the other running copies of this program, for three seconds.
package main

import (
	"context"
	"errors"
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

	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	group := hf.Group("indexers", fmt.Sprint("process-", os.Getpid()))
	err = group.Shards(ctx, 8, func(ctx context.Context, shard int, h *holdfast.Held) error {
		fmt.Println("indexing shard", shard, "with token", h.Token)
		<-ctx.Done() // the shard has moved or is lost, or the time is over
		fmt.Println("leaving shard", shard)
		return nil
	})
	if errors.Is(err, context.DeadlineExceeded) {
		return nil
	}
	return err
}
