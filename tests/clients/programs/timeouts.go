package main

import (
	"context"
	"log"
	"time"

	"holdfast.invalid/holdfast"
)

// pay is refused once, and then outlasts the timeout of an optional request.
func pay(ctx context.Context, _ *holdfast.Attempt) error {
	if err := callBank(ctx, "GET", "/rates"); err != nil {
		return err
	}
	brief, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	if err := callBank(brief, "GET", "/silent"); err != nil {
		log.Print("no discount: ", err)
	}
	return callBank(ctx, "POST", "/payments")
}
