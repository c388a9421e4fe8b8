package rpc

// All calls but the session's share one connection, and stay with its member until that fails or stalls.

import (
	"context"
	"net/url"
	"sync/atomic"
	"time"
)

// connectTimeout is long, because a new connection would join the end of the same queue. Checks find a stalled member.
const connectTimeout = time.Minute

// A channel is a shared connection, from the attempt to open it on.
type channel struct {
	target
	// failure is set before ready is closed.
	failure   *Error
	hasServed atomic.Bool
}

// channel returns the one for the next attempt, which may still be connecting.
func (c *Cluster) channel() *channel {
	c.mu.Lock()
	defer c.mu.Unlock()
	if ch := c.shared; ch != nil {
		if ch.conn == nil || ch.conn.usable() && ch.conn.generation == c.generation {
			return ch
		}
		ch.conn.retire()
	}
	for c.passesOver(c.current, c.passed) {
		c.current++
	}
	c.shared = c.newChannel(c.members[c.current%len(c.members)])
	go c.connect(c.shared)
	return c.shared
}

func (c *Cluster) newChannel(member *url.URL) *channel {
	ch := &channel{target: target{member: member, ready: make(chan struct{})}}
	ch.gone, ch.abandon = context.WithCancel(c.closed)
	return ch
}

// connect gives a channel a connection to a member of the client's own cluster, or a failure.
func (c *Cluster) connect(ch *channel) {
	ctx, cancel := context.WithTimeoutCause(ch.gone, connectTimeout, ErrSilent)
	defer cancel()
	addresses, failure := c.locate(ctx, ch.member)
	var conn *conn
	if failure == nil {
		c.aim(&ch.target, addresses[0])
		conn, failure = c.openVerified(ctx, ch.member, addresses)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if failure == nil {
		ch.serveWith(conn)
		return
	}
	c.forget(ch)
	ch.failure = failure
	close(ch.ready)
	ch.abandon()
}

// serveWith needs the Cluster's mutex.
func (ch *channel) serveWith(conn *conn) {
	ch.reach(conn)
	context.AfterFunc(conn.closed, ch.abandon)
	context.AfterFunc(ch.gone, conn.retire)
}

// await returns the connection, for a call that cannot be sent without it.
func (ch *channel) await(ctx context.Context) (*conn, *Error) {
	select {
	case <-ch.ready:
	case <-ctx.Done():
	}
	switch {
	case !ch.isReady():
		return nil, unsent(ch.member.String(), ErrSilent)
	case ch.failure != nil:
		return nil, ch.failure.before()
	}
	return ch.conn, nil
}

// leave sends later calls to the next member. Those that run are not disturbed.
func (c *Cluster) leave(used *channel) {
	conn := used.connection()
	if conn == nil {
		return
	}
	c.avoid(conn.address)
	conn.retire()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.forget(used)
}

// forget gives the next member its turn, if this is the shared channel. It needs mu.
func (c *Cluster) forget(ch *channel) {
	if c.shared != ch {
		return
	}
	if c.shared = nil; c.members[c.current%len(c.members)] == ch.member {
		c.current++
	}
	if ch.hasServed.Load() {
		clear(c.passed)
	}
}

// dropShared lets later calls connect anew. It needs mu.
func (c *Cluster) dropShared() {
	switch ch := c.shared; {
	case ch == nil:
	case ch.conn == nil:
		ch.abandon()
	default:
		ch.conn.retire()
	}
	c.shared = nil
}
