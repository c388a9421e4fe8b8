package rpc

// A member that stalls again and again would delay a call each time, so the client stays away from it for longer and longer.

import (
	"maps"
	"net/netip"
	"slices"
	"time"
)

// The time for which a member is avoided doubles between these two. As long without a stall resets it.
const (
	minAvoidance = 30 * time.Second
	maxAvoidance = 10 * time.Minute
)

type avoidance struct{ stalledAt, length time.Duration }

// noteStall needs mu. The checks of several connections may overlap, and have then found the same stall.
func (c *Cluster) noteStall(address netip.AddrPort, checkedAt time.Duration) {
	if latest, hasStalled := c.stalls[address]; hasStalled && latest.stalledAt >= checkedAt {
		return
	}
	now := c.options.Now()
	maps.DeleteFunc(c.stalls, func(_ netip.AddrPort, it avoidance) bool { return now-it.stalledAt >= maxAvoidance })
	c.stalls[address] = avoidance{now, min(max(2*c.stalls[address].length, minAvoidance), maxAvoidance)}
}

// isAvoided needs mu.
func (c *Cluster) isAvoided(address netip.AddrPort) bool {
	latest, hasStalled := c.stalls[address]
	return hasStalled && c.options.Now() < latest.stalledAt+latest.length
}

func (c *Cluster) avoids(address netip.AddrPort) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.isAvoided(address)
}

// AvoidsPreferred reports whether the preferred address has stalled lately.
func (c *Cluster) AvoidsPreferred() bool {
	return c.avoids(c.firstAddress(c.member(0)))
}

// PassesOver reports whether a member loses its turn in a search. One that is avoided loses every other turn, beginning
// with the first, so it is tried last. passed remembers that.
func (c *Cluster) PassesOver(member int, passed map[int]bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.passesOver(member, passed)
}

func (c *Cluster) passesOver(member int, passed map[int]bool) bool {
	member %= len(c.members)
	// A member may have an address in each family, and be out of reach in one of them.
	known := c.resolved[c.members[member].Host]
	at := slices.IndexFunc(known, c.isAvoided)
	isOther := func(it netip.AddrPort) bool { return it.Addr().Is4() == known[at].Addr().Is4() && !c.isAvoided(it) }
	passed[member] = at >= 0 && !slices.ContainsFunc(known, isOther) && !passed[member]
	return passed[member]
}
