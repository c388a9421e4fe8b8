// Writes a key under a lock: see docs/guide/go.md.
package main

import (
	"context"
	"log"
	"time"

	"holdfast.invalid/holdfast"
)

func main() {
	ctx := context.Background()
	hf, err := holdfast.Connect(ctx, holdfast.FromEnv())
	if err != nil {
		log.Fatal(err)
	}
	err = hf.Lock("invoice/42").Wait(30*time.Second).Do(ctx, func(ctx context.Context, h *holdfast.Held) error {
		log.Println("checking with token", h.Token)
		return h.Put(ctx, "checked/42", "yes") // Refused if the lock is lost.
	})
	hf.Close()
	if err != nil {
		log.Fatal(err)
	}
}
