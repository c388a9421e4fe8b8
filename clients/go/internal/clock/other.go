//go:build !linux

package clock

import "time"

// Now returns the time since an arbitrary start. It never decreases.
func Now() time.Duration { return estimated() }
