//go:build conformance

package defect

import (
	"os"
	"sync/atomic"
	"time"
)

var (
	chosen = os.Getenv("HOLDFAST_CLIENT_DEFECT")
	jumped atomic.Int64
)

// On reports whether a defect is switched on.
func On(name string) bool { return name == chosen }

// Jumped returns how far the clock was advanced.
func Jumped() time.Duration { return time.Duration(jumped.Load()) }

// Jump advances the clock and wakes no timer, as a suspension does.
func Jump(by time.Duration) { jumped.Add(int64(by)) }
