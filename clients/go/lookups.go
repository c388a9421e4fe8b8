package holdfast

// Reads who holds the locks for which callers wait. The answers serve only errors and warnings, so nothing waits for
// them, and a failure has no effect.

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// A read is shared for lookupShared.
	lookupShared = time.Second
	// At most maxLookups are shared or unanswered at a time. Further waits name no holder.
	maxLookups = 16
)

type lookup struct {
	name    string
	beganAt time.Time
	// holders is nil until the read has ended, and empty after a failure.
	holders atomic.Pointer[[]wire.Place]
}

func (l *lookup) isShared() bool {
	return time.Since(l.beganAt) < lookupShared
}

type lookups struct {
	mu     sync.Mutex
	recent []*lookup
}

// lookUp returns a read that has begun after since, or nil at the limit.
func (c *Client) lookUp(name string, since time.Time) *lookup {
	all := &c.lookups
	all.mu.Lock()
	defer all.mu.Unlock()
	all.recent = slices.DeleteFunc(all.recent, func(it *lookup) bool { return !it.isShared() && it.holders.Load() != nil })
	for _, it := range all.recent {
		// An earlier read may name a holder that was never in this caller's way.
		if it.name == name && it.isShared() && !it.beganAt.Before(since) {
			return it
		}
	}
	if len(all.recent) >= maxLookups {
		return nil
	}
	begun := &lookup{name: name, beganAt: time.Now()}
	all.recent = append(all.recent, begun)
	go func() {
		var holders []wire.Place
		if lock, err := c.readLock(c.stopping, name); err == nil {
			holders = lock.Holders
		}
		begun.holders.Store(&holders)
	}()
	return begun
}
