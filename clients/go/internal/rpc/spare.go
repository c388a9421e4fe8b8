package rpc

// The spare connection, which a member with many sessions asks for. It saves the next stream its handshake.

import (
	"context"
	"net/netip"
	"net/url"
	"time"
)

// A member repeats its request every minute, for as long as the cluster has room.
const spareLifetime = 150 * time.Second

type spare struct {
	// conn is nil, or idle until expiry retires it.
	conn   *conn
	expiry *time.Timer
	// isBusy means that a request is being served.
	isBusy bool
}

// take returns nil if there is no connection.
func (s *spare) take() *conn {
	taken := s.conn
	s.conn = nil
	if taken == nil || !s.expiry.Stop() {
		return nil
	}
	return taken
}

// KeepSpare checks or opens a connection to the member after the present one, in the background.
func (c *Cluster) KeepSpare(present *Line) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.spare.isBusy {
		c.spare.isBusy = true
		go c.renewSpare(present.member+1, present.conn.address)
	}
}

func (c *Cluster) renewSpare(member int, except netip.AddrPort) {
	ctx, cancel := context.WithTimeout(c.closed, c.attemptTime())
	defer cancel()
	next, failure := c.spareOrNew(ctx, c.member(member), except)
	c.mu.Lock()
	defer c.mu.Unlock()
	if former := c.spare.take(); former != nil {
		former.retire()
	}
	c.spare = spare{}
	// A failure needs no report: the session then connects when it has to, and the next request tries again.
	if failure == nil {
		c.spare = spare{conn: next, expiry: time.AfterFunc(spareLifetime, next.retire)}
	}
}

// spareOrNew is connect, but uses the spare if that leads to this member and still works.
func (c *Cluster) spareOrNew(ctx context.Context, member *url.URL, except netip.AddrPort) (*conn, *Error) {
	var taken *conn
	c.mu.Lock()
	if c.spare.conn != nil && *c.spare.conn.url == *member {
		taken = c.spare.take()
	}
	c.mu.Unlock()
	if taken != nil {
		if taken.address != except && c.reachesHome(ctx, taken) {
			return taken, nil
		}
		taken.retire()
	}
	return c.connect(ctx, member, except)
}

// reachesHome asks an idle connection for its cluster again. Its member may hang, and a slow stream must not be given
// up for that one.
func (c *Cluster) reachesHome(ctx context.Context, idle *conn) bool {
	c.avoid(idle.address)
	name := idle.cluster
	idle.cluster = "?"
	answer := idle.question(ctx, 1)
	idle.cluster = name
	_, generation := c.Home()
	return answer != nil && answer.Cluster == name && idle.generation == generation
}
