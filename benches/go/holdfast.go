package main

import (
	"context"

	"holdfast.invalid/holdfast"
)

func connect(endpoints []string) (newCycle func(name string) cycle, disconnect func()) {
	hf := must(holdfast.Connect(context.Background(), holdfast.Config{Endpoints: endpoints}))
	return func(name string) cycle {
		return func(ctx context.Context) error {
			return hf.Lock(name).Do(ctx, func(context.Context, *holdfast.Held) error { return nil })
		}
	}, func() { check(hf.Close()) }
}
