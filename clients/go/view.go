package holdfast

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"sync/atomic"
	"time"

	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/sorted"
)

const (
	// loadTimeout outlasts an election, and suffices for megabytes of keys.
	loadTimeout = 30 * time.Second
	// A refusal lasts until an operator acts, and checking a password is expensive.
	refusedPause = 5 * time.Second
)

var errIncomplete = errors.New("the listing is not complete yet")

// A Snapshot is one state of the keys with a prefix. It never changes, so any goroutine may keep and read it.
type Snapshot struct {
	values   sorted.Map
	revision int64
	stale    bool
	// replaced is closed when the view has a newer snapshot.
	replaced chan struct{}
}

// Get returns the value of a key, which includes the prefix.
func (s *Snapshot) Get(key string) (value string, found bool) { return s.values.Get(key) }

// All yields the keys in order, with their values.
func (s *Snapshot) All() iter.Seq2[string, string] { return s.values.All }

// Len returns the number of keys.
func (s *Snapshot) Len() int { return s.values.Len() }

// Revision returns the revision at which the cluster had this state.
func (s *Snapshot) Revision() int64 { return s.revision }

// Stale reports whether no member had confirmed the state for seven seconds, or the view was closed.
func (s *Snapshot) Stale() bool { return s.stale }

// A View has the newest state of the keys with a prefix. It is safe for concurrent use.
type View struct {
	newest atomic.Pointer[Snapshot]
	// open ends when the view or its client is closed. ended is closed after the last snapshot.
	open  context.Context
	close context.CancelFunc
	ended chan struct{}
}

// View loads the keys with this prefix, and follows them in the background until the view or the client is closed.
//
// ctx limits only the loading, and without a deadline it gets one of 30 s. The error is then an [ErrUnavailable] that
// has the cause, and also matches the error of ctx. A refusal is returned at once.
func (c *Client) View(ctx context.Context, prefix string) (*View, error) {
	if _, isLimited := ctx.Deadline(); !isLimited {
		limited, cancel := context.WithTimeout(ctx, loadTimeout)
		defer cancel()
		ctx = limited
	}
	v := &View{ended: make(chan struct{})}
	v.open, v.close = context.WithCancel(c.stopping)
	f := &follower{client: c, prefix: prefix, news: make(chan news)}
	failed := make(chan error, 1)
	go func() { failed <- v.follow(f) }()
	select {
	case first := <-f.news:
		v.apply(first)
		go v.update(f)
		return v, nil
	case err := <-failed:
		v.close()
		return nil, err
	case <-ctx.Done():
		v.close()
		<-failed
		if ctx.Err() == context.Canceled {
			return nil, ctx.Err()
		}
		why := cmp.Or(f.trouble, c.session.outage(), errIncomplete)
		return nil, fmt.Errorf("%w: the keys with the prefix %q were not loaded (%w): %v", ErrUnavailable, prefix, ctx.Err(), why)
	}
}

// Snapshot returns the newest state at once, also during an outage. It copies nothing.
func (v *View) Snapshot() *Snapshot { return v.newest.Load() }

// Next returns the newest snapshot as soon as that is not after, which may be nil. It fails with the error of ctx, or
// with [ErrClosed] if the view or its client is closed.
func (v *View) Next(ctx context.Context, after *Snapshot) (*Snapshot, error) {
	if after == v.Snapshot() {
		select {
		case <-after.replaced:
		case <-v.open.Done():
		case <-ctx.Done():
		}
	}
	if v.open.Err() != nil {
		return nil, ErrClosed
	} else if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	return v.Snapshot(), nil
}

// Close stops following. The last state stays, as stale.
func (v *View) Close() {
	v.close()
	<-v.ended
}

// follow runs until the view is closed. Only a refusal of the first listing ends it earlier.
func (v *View) follow(f *follower) error {
	for {
		err := f.client.follow(v.open, f.follow)
		if v.open.Err() != nil || errors.Is(err, ErrClosed) {
			return ErrClosed
		} else if !f.hasListed {
			return err
		}
		f.reportTrouble(err)
		if rpc.Pause(v.open, refusedPause) != nil {
			return ErrClosed
		}
	}
}

func (v *View) update(f *follower) {
	defer close(v.ended)
	for silence := time.NewTimer(staleAfter); ; {
		select {
		case next := <-f.news:
			if next.listing == nil && f.needsListing.Load() {
				continue
			}
			f.needsListing.Store(false)
			v.apply(next)
			silence.Reset(staleAfter)
		case <-silence.C:
			f.needsListing.Store(true)
			f.reportStale()
			v.markStale()
		case <-v.open.Done():
			v.markStale()
			return
		}
	}
}

func (v *View) apply(next news) {
	switch {
	case next.listing != nil:
		v.replace(Snapshot{values: sorted.Of(next.listing), revision: next.revision})
	case len(next.events) > 0:
		changes := make(map[string]*string, len(next.events))
		for _, pair := range next.events {
			changes[pair.Key] = &pair.Value
			if pair.Deleted {
				changes[pair.Key] = nil
			}
		}
		last := next.events[len(next.events)-1]
		v.replace(Snapshot{values: v.Snapshot().values.Changed(changes), revision: last.Revision})
	}
}

func (v *View) markStale() {
	if last := v.Snapshot(); !last.stale {
		v.replace(Snapshot{values: last.values, revision: last.revision, stale: true})
	}
}

func (v *View) replace(next Snapshot) {
	next.replaced = make(chan struct{})
	if last := v.newest.Swap(&next); last != nil {
		close(last.replaced)
	}
}
