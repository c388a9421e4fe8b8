package holdfast

// A close first lets the running jobs drain, then stops all work, and at last revokes the lease.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/redirect"
)

// defaultDrain leaves 3 of the 10 s of docker stop to stop the remaining work and to revoke the lease.
const defaultDrain = 7 * time.Second

// maxWriterClose limits the wait for a lease that holds no lock.
const maxWriterClose = 2500 * time.Millisecond

// Close lets running work of a [Once] finish for up to 7 s, and then ends the contexts of all holds with [ErrClosed].
// When all work has returned and every [Held] is released, it revokes the lease. Call it before the process exits, so
// that no lock stays taken for a TTL.
//
// Waits, leaders, shards and groups end at once with [ErrClosed], and so do new requests, unless their context derives
// from that of running work. A failure of a Once begins no further attempt.
//
// It waits for stopped work for at most [Config.Grace] plus [Config.Timeout]. If work still runs then, it returns
// [ErrStillHeld], and the client keeps that lock until the work returns. Further calls return the same result.
func (c *Client) Close() error {
	return c.closeAfter(defaultDrain, func(h *Held) bool { return h.isRunningJob() && h.lock.role == onceLock })
}

// CloseAfter is [Client.Close], but all work that runs under a [Lock] or a [Once] has the time drain to finish. With 0,
// it is stopped at once, even during the drain of another call. A negative drain is [ErrInvalid].
func (c *Client) CloseAfter(drain time.Duration) error {
	if drain < 0 {
		return invalid("the drain is %v, but must not be negative", drain)
	}
	return c.closeAfter(drain, (*Held).isRunningJob)
}

func (c *Client) closeAfter(drain time.Duration, isAwaited func(*Held) bool) error {
	if s := c.session; drain > 0 {
		c.beginClosing()
		s.beginDrain()
		// Whatever ends this wait, the close follows.
		_ = s.await(c.stopping, anyHandle, drain, func() bool { return !s.hasHold(isAwaited) })
	}
	return c.close()
}

// beginDrain ends all but the running jobs.
func (s *session) beginDrain() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	for _, held := range s.holds {
		switch {
		case !s.refuses(held.lock, held.outer):
		case !held.granted:
			s.abandon(held, ErrClosed)
		case held.lock.role == loop || held.isStarting:
			held.end(ErrClosed)
		}
	}
}

// refuses reports whether a close keeps a caller with these outer holds from beginning work. It needs mu.
func (s *session) refuses(lock Lock, outer *Held) bool {
	if !s.closed {
		return false
	}
	for ; outer != nil && lock.role != loop; outer = outer.outer {
		if outer.lock.client.session == s && outer.isRunningJob() && outer.err == nil {
			return false
		}
	}
	return true
}

// hasHold needs mu.
func (s *session) hasHold(matches func(*Held) bool) bool {
	for _, held := range s.holds {
		if matches(held) {
			return true
		}
	}
	return false
}

func (c *Client) shutDown() error {
	s := c.session
	defer s.events.flush()
	c.beginStopping()
	s.mu.Lock()
	s.closed = true
	for _, held := range s.holds {
		if held.granted {
			held.end(ErrClosed)
		} else {
			s.abandon(held, ErrClosed)
		}
	}
	s.step(protocol.Close{})
	s.mu.Unlock()

	ended := make(chan error, 1)
	go func() {
		ctx := context.Background()
		err := s.await(ctx, anyHandle, forever, func() bool { return len(s.holds) == 0 })
		writerClosed := make(chan struct{})
		go func() {
			defer close(writerClosed)
			ctx, cancel := context.WithTimeout(ctx, min(c.config.Timeout/2, maxWriterClose))
			defer cancel()
			c.cluster.CloseWriter(ctx)
		}()
		err = cmp.Or(err, s.await(ctx, anyHandle, c.config.Timeout, func() bool { return s.halted }))
		<-writerClosed
		s.halt()
		redirect.Forget(c)
		ended <- cmp.Or(s.stopErr, err)
	}()
	var err error
	select {
	case err = <-ended:
	case <-time.After(s.grace() + c.config.Timeout):
		err = cmp.Or(s.outage(), ErrUnavailable)
	}
	if err == nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	// The process may end before the recorders give these results up.
	for _, held := range s.holds {
		held.reportUnrecorded(err)
	}
	for _, held := range s.holds {
		if !held.hasReturned {
			return fmt.Errorf("%w: %q stays taken until its work returns", ErrStillHeld, held.name())
		}
	}
	return errors.Join(errors.New("holdfast: the lease was not revoked, and expires by itself"), err)
}
