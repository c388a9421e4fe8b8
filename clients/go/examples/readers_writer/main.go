// Changes a key as the only writer, and then reads it together with other readers.
package main

import (
	"context"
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

	err = hf.Lock("catalog").Do(ctx, func(ctx context.Context, h *holdfast.Held) error {
		fmt.Println("writing with token", h.Token)
		return h.Put(ctx, "editions/catalog", fmt.Sprint(h.Token))
	})
	if err != nil {
		return err
	}
	return hf.ReadLock("catalog").Do(ctx, func(ctx context.Context, h *holdfast.Held) error {
		edition, _, err := h.Get(ctx, "editions/catalog")
		if err == nil {
			fmt.Println("reading edition", edition, "with token", h.Token)
		}
		return err
	})
}
