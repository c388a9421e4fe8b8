package rpc

// A new connection asks for the member's cluster, unless it only attaches the session. A census asks all addresses: at
// the start, and in each round of an inquiry.

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// After the first answer, the start waits for the others for the timeout divided by stragglers.
	stragglers = 50
	// It divides by this while most are silent, because a stray endpoint may be the nearest.
	majority = 5
	// A sole address may be a proxy. The start asks it so often, and needs most of the answers.
	soleQuestions = 5
)

// openVerified returns a connection to a member of the client's own cluster.
func (c *Cluster) openVerified(ctx context.Context, member *url.URL, addresses []netip.AddrPort) (*conn, *Error) {
	conn, failure := c.idleOrNew(ctx, member, addresses)
	if failure != nil {
		return nil, failure
	}
	if failure := c.verify(ctx, conn); failure != nil {
		conn.retire()
		return nil, failure
	}
	return conn, nil
}

// locate returns the addresses of a member, once the client has its cluster.
func (c *Cluster) locate(ctx context.Context, member *url.URL) ([]netip.AddrPort, *Error) {
	if failure := c.awaitHome(ctx, member); failure != nil {
		return nil, failure.before()
	}
	addresses, err := c.addresses(ctx, member)
	if err != nil {
		return nil, unsent(member.String(), err)
	}
	return addresses, nil
}

// idleOrNew saves a handshake if one of the addresses has an idle connection.
func (c *Cluster) idleOrNew(ctx context.Context, member *url.URL, addresses []netip.AddrPort) (*conn, *Error) {
	// Now, because the next attempt may start before this one has ended.
	c.avoid(addresses[0])
	conn := c.takeIdle(member, addresses)
	if conn == nil {
		var err error
		if conn, err = c.open(ctx, member, addresses); err != nil {
			return nil, unsent(member.String(), err)
		}
	}
	c.avoid(conn.address)
	return conn, nil
}

func (c *Cluster) keepIdle(conn *conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.idle = append(c.idle, conn)
}

func (c *Cluster) takeIdle(member *url.URL, addresses []netip.AddrPort) *conn {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, address := range addresses {
		at := slices.IndexFunc(c.idle, func(it *conn) bool { return it.url == member && it.address == address })
		if at < 0 {
			continue
		}
		taken := c.idle[at]
		c.idle = slices.Delete(c.idle, at, at+1)
		if taken.usable() {
			return taken
		}
		taken.release()
	}
	return nil
}

// CloseIdle closes the connections that wait for an attempt.
func (c *Cluster) CloseIdle() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, conn := range c.idle {
		conn.release()
	}
	c.idle = nil
}

// verify fails unless the connection reaches the client's own cluster. It asks the member at most once.
func (c *Cluster) verify(ctx context.Context, conn *conn) *Error {
	if failure := c.identify(ctx, conn); failure != nil {
		if failure.Code == Unimplemented {
			return c.stray(conn.url, "etcd")
		}
		// No member refuses the question, and the refusal of a proxy may pass.
		failure.Code = Unavailable
		return failure.before()
	}
	c.mu.Lock()
	if conn.cluster == c.home {
		c.absent, conn.generation = nil, c.generation
		c.mu.Unlock()
		return nil
	}
	c.suspect(conn.cluster)
	c.mu.Unlock()
	return c.stray(conn.url, conn.cluster)
}

// presume saves the question for calls without a password. They name the cluster, so a foreign member refuses them.
func (c *Cluster) presume(ctx context.Context, conn *conn) *Error {
	if conn.isIdentified.Load() {
		return c.verify(ctx, conn)
	}
	conn.cluster, conn.generation = c.Home()
	return nil
}

// Home returns the name of the client's cluster, and how often that has changed.
func (c *Cluster) Home() (name string, generation int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.home, c.generation
}

// identify sets the cluster of a connection, unless that is identified. etcd fails with Unimplemented.
func (c *Cluster) identify(ctx context.Context, conn *conn) *Error {
	if conn.isIdentified.Load() {
		return nil
	}
	call := exchange{method: wire.GetLockMethod, cluster: question, body: framed(nil), receive: func([]byte) bool { return true }}
	_, failure := conn.run(ctx, call, "")
	if failure == nil || failure.Code == InvalidArgument {
		const text = "it names no cluster: it is not Holdfast, or a proxy removes metadata"
		failure = &Error{Endpoint: conn.url.String(), Code: Unimplemented, Message: text}
	} else if failure.Code == Unimplemented {
		failure.Message = "it is etcd or another server, and not Holdfast: " + failure.Message
	}
	if failure.Cluster == "" {
		c.avoid(conn.address)
		return failure
	}
	conn.cluster = failure.Cluster
	conn.isIdentified.Store(true)
	c.mu.Lock()
	defer c.mu.Unlock()
	if conn.cluster == c.home {
		c.noteAtHome(conn.address)
	}
	return nil
}

// awaitHome waits for the first census, and fails once for a member that has not answered in it.
func (c *Cluster) awaitHome(ctx context.Context, member *url.URL) *Error {
	c.mu.Lock()
	if c.home == "" {
		c.census = c.census.orStart(func() (struct{}, *Error) { return struct{}{}, c.findHome() })
		running := c.census
		c.mu.Unlock()
		if _, failure := running.wait(ctx, member.String()); failure != nil {
			return failure
		}
		c.mu.Lock()
	}
	defer c.mu.Unlock()
	if c.home == "" {
		return cmp.Or(c.absent[member], broken(member.String(), ErrSilent))
	}
	defer delete(c.absent, member)
	return c.absent[member]
}

func (c *Cluster) findHome() *Error {
	// The answers of a census that has failed do not count.
	c.CloseIdle()
	ctx, cancel := context.WithCancel(c.closed)
	defer cancel()
	began, timeout := time.Now(), c.options.Timeout
	first := c.startCensus(ctx, timeout, soleQuestions, c.keepIdle)
	first.await(nil, func() bool { return len(first.named) > 0 })
	patience := max(time.Since(began), timeout/stragglers)
	first.await(time.After(c.options.Patience), first.hasEnough)
	first.await(time.After(timeout/majority), first.hasHalf)
	first.await(time.After(patience), first.isComplete)
	// The silent addresses become the last of their names when their questions end.
	cancel()
	first.await(nil, first.isComplete)

	var home string
	var found []string
	for _, it := range first.named {
		home = it.cluster
		found = append(found, it.host+" is in "+it.cluster)
	}
	if slices.ContainsFunc(first.named, func(it naming) bool { return it.cluster != home }) {
		slices.Sort(found)
		text := "they belong to different clusters: " + strings.Join(slices.Compact(found), "; ")
		return &Error{Endpoint: "the endpoints", Code: InvalidArgument, Message: text}
	}
	if !first.hasEnough() {
		home = ""
	}
	absent := map[*url.URL]*Error{}
	for member, endpoint := range first.answers {
		var merged answer
		for _, it := range endpoint {
			merged = answer{cmp.Or(merged.cluster, it.cluster), cmp.Or(merged.failure, it.failure)}
		}
		if merged.cluster == "" {
			absent[member] = cmp.Or(merged.failure, broken(member.String(), ErrSilent))
		}
	}
	for member, failure := range absent {
		if home != "" && failure.Code == Unimplemented {
			absent[member] = c.stray(member, "etcd")
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.home, c.absent = home, absent
	return nil
}

// stray reports an endpoint of another cluster, once, and returns the error for it.
func (c *Cluster) stray(member *url.URL, name string) *Error {
	failure := unsent(member.String(), fmt.Errorf("it belongs to another cluster (%s), and is not used", name))
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.strays[member.Host] != name {
		c.strays[member.Host] = name
		c.options.Warn("stray_endpoint", failure.Error(), "endpoint", member.String())
	}
	return failure
}
