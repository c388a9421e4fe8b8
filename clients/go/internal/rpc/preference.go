package rpc

// Each client has its own order of endpoints and addresses, and prefers the first address of its first endpoint.

import (
	"cmp"
	"hash/maphash"
	"net/netip"
	"net/url"
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
)

// A name may lack a member while that restarts, and have a new address for it afterwards.
const lookupInterval = 15 * time.Second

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

// IsAway reports whether the client prefers another address than that of the line. It prefers none among proxies,
// which choose the member themselves.
func (c *Cluster) IsAway(line *Line) bool {
	if c.options.ListedOrder || c.AddressCount() < protocol.FewestMembers {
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
	for hadSeveral := false; ; {
		select {
		case <-time.After(lookupInterval):
		case <-c.closed.Done():
			return
		}
		hadSeveral = hadSeveral || c.AddressCounts()[0] > 1
		if hadSeveral {
			// After a failure, the previous answer stays in use.
			_ = c.resolve(c.member(0))
		}
	}
}
