package rpc

// Each client has its own order of endpoints and addresses, and prefers the first address of its first endpoint.

import (
	"cmp"
	"hash/maphash"
	"net/netip"
	"net/url"
	"slices"
	"time"
)

const (
	// A name may lack a member while that restarts, and have a new address for it afterwards.
	lookupInterval = 15 * time.Second
	// An idle fleet must not keep the name servers busy, so the interval doubles up to maxLookupInterval.
	maxLookupInterval = 5 * time.Minute
)

// A lookupPace decides when to look the name of the preferred address up again.
type lookupPace struct {
	known            []netip.AddrPort
	interval, waited time.Duration
}

// isDue is called after each lookupInterval with the latest answer, also that for a connection.
func (p *lookupPace) isDue(known []netip.AddrPort) bool {
	if p.interval == 0 || !slices.Equal(known, p.known) {
		p.known, p.interval = known, lookupInterval
	}
	if p.waited += lookupInterval; p.waited < p.interval {
		return false
	}
	p.interval, p.waited = min(2*p.interval, maxLookupInterval), 0
	return true
}

// compare gives this client's order. It is the same each time, so a new list changes few preferences in a fleet.
func (c *Cluster) compare(a, b string) int {
	if c.options.ListedOrder {
		return 0
	}
	return cmp.Compare(maphash.String(c.order, a), maphash.String(c.order, b))
}

// firstAddress returns that of a member, or the zero value before its lookup. If possible it is in the family of the
// session's first stream, because the other may be out of reach.
func (c *Cluster) firstAddress(member *url.URL) netip.AddrPort {
	c.mu.Lock()
	defer c.mu.Unlock()
	known := c.resolved[member.Host]
	if len(known) == 0 {
		return netip.AddrPort{}
	}
	isReachable := func(it netip.AddrPort) bool { return it.Addr().Is4() == c.firstReached.Is4() }
	return known[max(slices.IndexFunc(known, isReachable), 0)]
}

// known returns the addresses from the latest lookup of a member, in this client's order.
func (c *Cluster) known(member *url.URL) []netip.AddrPort {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.resolved[member.Host]
}

// IsAway reports whether the client prefers another address than that of the line. It prefers none among proxies,
// which choose the member themselves, and none that it avoids.
func (c *Cluster) IsAway(line *Line) bool {
	if c.options.ListedOrder || c.mayHaveProxies() || c.AvoidsPreferred() {
		return false
	}
	c.mu.Lock()
	c.firstReached = cmp.Or(c.firstReached, line.conn.address.Addr())
	c.mu.Unlock()
	return line.conn.address != c.firstAddress(c.member(0))
}

// FollowName looks the first endpoint up until Close, once that has had several addresses.
func (c *Cluster) FollowName() {
	if c.options.ListedOrder {
		return
	}
	var pace lookupPace
	for hadSeveral := false; Pause(c.closed, lookupInterval) == nil; {
		hadSeveral = hadSeveral || c.AddressCounts()[0] > 1
		first := c.member(0)
		if hadSeveral && pace.isDue(c.known(first)) {
			// After a failure, the previous answer stays in use.
			_ = c.resolve(first)
		}
	}
}
