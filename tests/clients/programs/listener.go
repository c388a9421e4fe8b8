package main

import (
	"context"
	"log"
	"os"
	"os/exec"

	"holdfast.invalid/holdfast"
)

// pay runs a child process, and has a listener that removes its partial output.
func pay(ctx context.Context, a *holdfast.Attempt) error {
	a.OnLost(func(cause error) { log.Print(cause, os.Remove("report")) })
	return exec.CommandContext(ctx, "psql", "--output=report", "--command=TABLE payments").Run()
}
