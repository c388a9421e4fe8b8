package rpc

// A frozen or isolated member looks like a slow cluster, but only the first is cured by going elsewhere. So calls that wait
// start a check, and move only if another member proves that it has a quorum while their own does not.
//
//	probe the own member -> after probeDelay also the others -> the own one succeeds: nothing changes
//	                                                         -> another one succeeds: the own one has stalled

import (
	"context"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// probeDelay is the hedging delay between the own member, the others, and those that are avoided.
	probeDelay = 500 * time.Millisecond
	// After an election all members answer together, so the own one need not be the first.
	ownProbeGrace = 100 * time.Millisecond
	// A probe that has failed is repeated after half the time that it has been tried, but at least this.
	minProbePause = 100 * time.Millisecond
	// checkTimeout ends a check whose callers may have given up long ago.
	checkTimeout = time.Minute
	// On a slow link, a probe would wait behind more unanswered bytes than these.
	maxBytesBeforeProbe = 64 << 10
)

// A target is the member at which calls or a session wait, from before it is connected.
type target struct {
	member *url.URL
	// gone ends when nothing waits there that could move. abandon ends it, and is nil for a session.
	gone    context.Context
	abandon context.CancelFunc
	// ready is closed when the attempt to connect has ended.
	ready chan struct{}
	// The Cluster's mutex guards these two until then. The address is unknown before the lookup.
	address netip.AddrPort
	conn    *conn
	// checking is the latest check, which that mutex guards too.
	checking *flight[struct{}]
}

func (t *target) isReady() bool {
	select {
	case <-t.ready:
		return true
	default:
		return false
	}
}

// connection returns nil unless the target has one.
func (t *target) connection() *conn {
	if !t.isReady() {
		return nil
	}
	return t.conn
}

// aim records the address that is dialed first.
func (c *Cluster) aim(t *target, address netip.AddrPort) {
	c.mu.Lock()
	defer c.mu.Unlock()
	t.address = address
}

// reach needs the Cluster's mutex.
func (t *target) reach(conn *conn) {
	t.address, t.conn = conn.address, conn
	close(t.ready)
}

// A Stall is the result of a check that another member has won.
type Stall struct {
	// Winner is the number of that member.
	Winner int

	cluster *Cluster
	checked *target
	// address is unknown if only the checked connection has stalled, as behind a proxy.
	address netip.AddrPort
}

// Affects reports whether a line waits at the member that has stalled.
func (s *Stall) Affects(line *Line) bool {
	s.cluster.mu.Lock()
	defer s.cluster.mu.Unlock()
	return s.affects(&line.target)
}

// affects needs the Cluster's mutex.
func (s *Stall) affects(t *target) bool {
	return t == s.checked || s.address.IsValid() && t.address == s.address
}

// Check returns when the member of a line was checked, or the line has ended. Options.Stalled gets a stall before.
func (c *Cluster) Check(line *Line) { c.check(line.target.gone, &line.target) }

// check returns when the target is judged, or ctx has ended. Callers share a check, and it outlasts them.
func (c *Cluster) check(ctx context.Context, own *target) {
	c.mu.Lock()
	if c.home == "" {
		// The first census asks all addresses already.
		c.mu.Unlock()
		return
	}
	own.checking = own.checking.orStart(func() (struct{}, *Error) {
		beganAt := c.options.Now()
		if winner := c.race(own); winner != nil {
			c.options.Stalled(c.moveTo(winner, own, beganAt))
		}
		return struct{}{}, nil
	})
	running := own.checking
	c.mu.Unlock()
	select {
	case <-running.done:
	case <-ctx.Done():
	}
}

// race returns a connection to another member if that has proved its quorum before the own one, and otherwise nil.
func (c *Cluster) race(own *target) *conn {
	ctx, end := context.WithTimeout(own.gone, checkTimeout)
	defer end()
	began := time.Now()
	// A refusal does not count, because an isolated member sends those too.
	hasServed := func() bool { conn := own.connection(); return conn != nil && conn.lastServed().After(began) }
	headStart, endHeadStart := context.WithTimeout(ctx, probeDelay)
	defer endHeadStart()
	go func() {
		defer end()
		c.probeOwn(ctx, own, endHeadStart)
	}()
	if <-headStart.Done(); ctx.Err() != nil || hasServed() {
		return nil
	}
	winners := make(chan *conn)
	c.probeOthers(ctx, own, winners)
	select {
	case <-ctx.Done():
		return nil
	case winner := <-winners:
		if Pause(ctx, ownProbeGrace) != nil || hasServed() {
			winner.retire()
			return nil
		}
		return winner
	}
}

// probeOwn returns when the member has passed, or ctx has ended.
func (c *Cluster) probeOwn(ctx context.Context, own *target, failed func()) {
	if !own.isReady() {
		// The handshake stands for the probe, which could only wait behind it.
		select {
		case <-own.ready:
		case <-ctx.Done():
		}
		return
	}
	borrowed := own.conn
	if borrowed == nil {
		return
	}
	if borrowed.isRetired() || borrowed.unansweredBytes.Load() > maxBytesBeforeProbe {
		borrowed = nil
	}
	if passed := c.probe(ctx, own.member, []netip.AddrPort{own.address}, borrowed, failed); passed != nil && passed != borrowed {
		passed.retire()
	}
}

// probeOthers does not block. It offers each connection that has passed until ctx ends.
func (c *Cluster) probeOthers(ctx context.Context, own *target, winners chan<- *conn) {
	probeAfter := func(delay time.Duration, member *url.URL, addresses []netip.AddrPort) {
		if Pause(ctx, delay) != nil {
			return
		}
		if passed := c.probe(ctx, member, addresses, nil, func() {}); passed != nil {
			select {
			case winners <- passed:
			case <-ctx.Done():
				passed.retire()
			}
		}
	}
	c.mu.Lock()
	members, ownAddress := c.members, own.address
	c.mu.Unlock()
	if c.mayHaveProxies() {
		first := slices.Index(members, own.member) + 1
		for turn := range protocol.MaxProxyAttempts {
			go probeAfter(time.Duration(turn)*probeDelay, members[(first+turn)%len(members)], nil)
		}
		return
	}
	for _, member := range members {
		go func() {
			addresses, err := c.addresses(ctx, member)
			if err != nil {
				// The name may appear while the check lasts.
				probeAfter(probeDelay, member, nil)
			}
			for _, address := range addresses {
				var delay time.Duration
				if c.avoids(address) {
					delay = probeDelay
				}
				if address != ownAddress {
					go probeAfter(delay, member, []netip.AddrPort{address})
				}
			}
		}()
	}
}

// probe returns the connection on which a probe has succeeded, or nil when ctx ends. Unless it can borrow one, it opens
// its own, to one of the addresses, or else to any of the member.
func (c *Cluster) probe(ctx context.Context, member *url.URL, addresses []netip.AddrPort, borrowed *conn, failed func()) *conn {
	used := borrowed
	giveUp := func() {
		if used != nil && used != borrowed {
			used.retire()
			used = nil
		}
	}
	for began := time.Now(); ; {
		if used == nil {
			used = c.openForProbe(ctx, member, addresses)
		}
		if used != nil {
			home, _ := c.Home()
			failure := used.probe(ctx, home)
			if failure == nil {
				return used
			} else if !failure.lacksLeader() {
				giveUp()
			}
		}
		failed()
		if !sleep(ctx, min(max(time.Since(began)/2, minProbePause), maxStreamPause)) {
			giveUp()
			return nil
		}
	}
}

// openForProbe returns nil after a failure. The calls that wait report their own.
func (c *Cluster) openForProbe(ctx context.Context, member *url.URL, addresses []netip.AddrPort) *conn {
	if addresses == nil {
		var failure *Error
		if addresses, failure = c.locate(ctx, member); failure != nil {
			return nil
		}
	}
	// The idle connections stay for the attempts of the session.
	conn, err := c.open(ctx, member, addresses)
	if err != nil {
		return nil
	}
	if c.verify(ctx, conn) != nil {
		conn.retire()
		return nil
	}
	return conn
}

// probe succeeds only at a member with a quorum, which it asks for before it looks at the user.
func (c *conn) probe(ctx context.Context, cluster string) *Error {
	call := exchange{method: wire.RangeMethod, metadata: http.Header{"Hasleader": {"true"}}, cluster: cluster}
	call.body, call.receive = framed(wire.EncodeRange("\x00", "", 0, 0)), func([]byte) bool { return true }
	_, failure := c.run(ctx, call, "")
	if failure != nil && failure.Cause == nil && failure.says("user name is empty", "permission denied") {
		return nil
	}
	return failure
}

// moveTo sends the calls that wait at a stalled member to the winner, and keeps the connection for the checked target.
func (c *Cluster) moveTo(winner *conn, checked *target, checkedAt time.Duration) *Stall {
	mayHaveProxies := c.mayHaveProxies()
	c.mu.Lock()
	defer c.mu.Unlock()
	stall := &Stall{Winner: max(slices.Index(c.members, winner.url), 0), cluster: c, checked: checked}
	if checked.address.IsValid() && checked.address != winner.address {
		c.noteStall(checked.address, checkedAt)
		if !mayHaveProxies {
			stall.address = checked.address
		}
	}
	if c.shared != nil && stall.affects(&c.shared.target) {
		c.shared.abandon()
		c.shared = nil
	}
	if c.shared == nil {
		c.current = stall.Winner
	}
	if checked.abandon == nil {
		if c.kept != nil {
			c.kept.release()
		}
		c.kept = winner
		return stall
	}
	checked.abandon()
	if c.shared == nil {
		c.shared = c.newChannel(winner.url)
		c.shared.serveWith(winner)
	} else {
		winner.retire()
	}
	return stall
}

// mayHaveProxies reports whether one address may lead to several members.
func (c *Cluster) mayHaveProxies() bool {
	return c.AddressCount() < protocol.FewestMembers
}
