package main

import (
	"context"

	"holdfast.invalid/holdfast"
)

// pay takes a shutdown for no error.
func pay(ctx context.Context, _ *holdfast.Attempt) error {
	if err := callBank(ctx, "GET", "/approval"); ctx.Err() != nil {
		return nil
	} else if err != nil {
		return err
	}
	return callBank(ctx, "POST", "/payments")
}
