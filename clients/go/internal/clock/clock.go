// Package clock measures time that includes suspension.
//
// Go's monotonic clock stands still while the machine sleeps, but a lease does not.
package clock

import (
	"sync"
	"time"
)

// minSuspension is the smallest lead of the wall clock that counts. Smaller ones are rounding and slewing.
const minSuspension = 50 * time.Millisecond

// An estimate adds to the monotonic clock each sudden advance of the wall clock. A wall clock that is set forward
// thus counts as a suspension, which can end a hold early but never late.
type estimate struct {
	// lead is how far the wall clock was ahead at the last reading.
	lead      time.Duration
	suspended time.Duration
}

func (e *estimate) read(monotonic, wall time.Duration) time.Duration {
	lead := wall - monotonic
	if gained := lead - e.lead; gained >= minSuspension {
		e.suspended += gained
	}
	e.lead = lead
	return monotonic + e.suspended
}

var (
	start    = time.Now()
	mu       sync.Mutex
	portable estimate
)

func estimated() time.Duration {
	mu.Lock()
	defer mu.Unlock()
	now := time.Now()
	// Round(0) removes the monotonic reading.
	return portable.read(now.Sub(start), now.Round(0).Sub(start.Round(0)))
}
