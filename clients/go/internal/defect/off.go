//go:build !conformance

package defect

import "time"

// On reports whether a defect is switched on.
func On(string) bool { return false }

// Jumped returns how far the clock was advanced.
func Jumped() time.Duration { return 0 }
