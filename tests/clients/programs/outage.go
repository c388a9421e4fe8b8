package main

import (
	"context"
	"time"

	"holdfast.invalid/holdfast"
)

func init() {
	config.TTL, config.Grace = 20*time.Second, 10*time.Second
}

// pay ends as the cluster goes away, so its result is recorded after the hold has ended.
func pay(ctx context.Context, _ *holdfast.Attempt) error {
	return callBank(ctx, "POST", "/payments")
}
