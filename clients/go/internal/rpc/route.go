package rpc

// Each new connection first asks for the member's cluster, before any password is sent. A census asks all addresses:
// at the start, and in each round of an inquiry.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// After the first answer, the start waits for the others for the timeout divided by stragglers.
	stragglers = 50
	// It divides by this while most are silent, because a stray endpoint may be the nearest.
	majority = 5
	// A sole address may be a proxy. The start asks it so often, and needs most of the answers.
	soleQuestions = 5
	// A proxy may give the question of a new connection to a member that hangs. So it is asked up to proxyQuestions
	// times, after a questionPause each. More would multiply the load of overlapping attempts.
	proxyQuestions = 2
	questionPause  = 200 * time.Millisecond
	// The connections of the first census serve the attempts of a slow start for so long, or until the session is attached.
	unusedTime = 5 * time.Second
)

// connect opens a connection to a member of the client's own cluster, at any address except one.
func (c *Cluster) connect(ctx context.Context, member *url.URL, except netip.AddrPort) (*conn, *Error) {
	if failure := c.awaitHome(ctx, member); failure != nil {
		return nil, failure.before()
	}
	addresses, err := c.addresses(ctx, member)
	if err != nil {
		return nil, unsent(member.String(), err)
	}
	addresses = slices.DeleteFunc(addresses, func(it netip.AddrPort) bool { return it == except })
	if len(addresses) == 0 {
		return nil, unsent(member.String(), errors.New("it has no other address"))
	}
	// Now, because the next attempt may start before this one has ended.
	c.avoid(addresses[0])
	conn, failure := c.unusedOrNew(ctx, member, addresses)
	if failure != nil {
		if failure.Code == Unimplemented {
			return nil, c.stray(member, "etcd")
		}
		// No member refuses the question, and the refusal of a proxy may pass.
		failure.Code = Unavailable
		return nil, failure.before()
	}
	c.avoid(conn.address)
	c.mu.Lock()
	home := c.home
	if sameCluster(home, conn.cluster) {
		c.home, c.absent, conn.generation = max(home, conn.cluster), nil, c.generation
		c.mu.Unlock()
		return conn, nil
	}
	c.suspect(conn.cluster)
	c.mu.Unlock()
	conn.retire()
	return nil, c.stray(member, conn.cluster)
}

// unusedOrNew saves a handshake, if the census has reached the same address.
func (c *Cluster) unusedOrNew(ctx context.Context, member *url.URL, addresses []netip.AddrPort) (*conn, *Error) {
	if unused := c.takeUnused(member, addresses[0]); unused != nil {
		return unused, nil
	}
	if c.AddressCount() < protocol.FewestMembers {
		return c.identify(ctx, member, addresses, proxyQuestions)
	}
	return c.identify(ctx, member, addresses, 1)
}

func (c *Cluster) keepUnused(conn *conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.unused = append(c.unused, conn)
}

func (c *Cluster) takeUnused(member *url.URL, address netip.AddrPort) *conn {
	c.mu.Lock()
	defer c.mu.Unlock()
	for index, conn := range c.unused {
		if conn.url == member && conn.address == address {
			c.unused = slices.Delete(c.unused, index, index+1)
			return conn
		}
	}
	return nil
}

func (c *Cluster) closeUnused() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, conn := range c.unused {
		conn.retire()
	}
	c.unused = nil
}

// question returns the first answer to the question for the cluster, which it asks at most so many times.
func (c *conn) question(ctx context.Context, times int) *Error {
	ctx, cancel := context.WithCancel(ctx)
	answers := make(chan *Error, times)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	for range times {
		running.Add(1)
		go func() {
			defer running.Done()
			_, failure := c.unary(ctx, wire.GetLockMethod, nil)
			answers <- failure
		}()
		select {
		case answer := <-answers:
			return answer
		case <-time.After(questionPause):
		}
	}
	return <-answers
}

// Home returns the name of the client's cluster, and how often that has changed.
func (c *Cluster) Home() (name string, generation int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.home, c.generation
}

// identify opens a connection whose cluster is set. etcd fails with Unimplemented.
func (c *Cluster) identify(ctx context.Context, member *url.URL, addresses []netip.AddrPort, questions int) (*conn, *Error) {
	conn, err := c.open(ctx, member, addresses)
	if err != nil {
		return nil, unsent(member.String(), err)
	}
	if ctx.Value(soleAttempt{}) != nil {
		// A long DialTimeout must not keep all calls at a member that has accepted the connection and is silent.
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, c.options.Patience, ErrSilent)
		defer cancel()
	}
	failure := conn.question(ctx, questions)
	if failure == nil || failure.Code == InvalidArgument {
		// Before release 0.4.0, only this call has the id and needs no login.
		var response []byte
		if response, failure = conn.unary(ctx, wire.TxnMethod, nil); failure == nil {
			conn.cluster = strconv.FormatUint(wire.DecodeClusterID(response), 16)
		}
	}
	if failure != nil {
		conn.cluster = failure.Cluster
	}
	if conn.cluster == "" {
		conn.retire()
		c.avoid(conn.address)
		return nil, failure
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.inquiry.isRunning() && sameCluster(c.home, conn.cluster) {
		c.inquiry.atHome[conn.address] = true
	}
	return conn, nil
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
	c.closeUnused()
	ctx, cancel := context.WithCancel(c.closed)
	defer cancel()
	began, timeout := time.Now(), c.options.Timeout
	first := c.startCensus(ctx, timeout, soleQuestions, c.keepUnused)
	first.await(nil, func() bool { return len(first.named) > 0 })
	patience := max(time.Since(began), timeout/stragglers)
	first.await(time.After(c.options.Patience), first.hasEnough)
	first.await(time.After(timeout/majority), first.hasHalf)
	first.await(time.After(patience), first.isComplete)
	// The silent addresses become the last of their names when their questions end.
	cancel()
	first.await(nil, first.isComplete)
	time.AfterFunc(unusedTime, c.closeUnused)

	var home string
	var found []string
	for _, it := range first.named {
		home = max(home, it.cluster)
		found = append(found, it.host+" is in "+it.cluster)
	}
	if slices.ContainsFunc(first.named, func(it naming) bool { return !sameCluster(it.cluster, home) }) {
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
