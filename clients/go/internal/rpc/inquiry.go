package rpc

import (
	"context"
	"fmt"
	"net/netip"
	"time"
)

// A balancer is unlikely to choose one stray member in so many rounds in a row. They also outlast an election, during
// which a proxy's health check may leave only the stray member.
const (
	inquiryRounds = 16
	roundPause    = 500 * time.Millisecond
	// Each round opens a connection to every address, so a foreign member must not cause them without a pause.
	pauseAfterFailure = 1500 * time.Millisecond
)

// An inquiry decides whether another cluster has replaced the client's own, by the rules in docs/reference/session-specification.md.
type inquiry struct {
	other string
	ctx   context.Context
	end   context.CancelFunc
	// atHome has the addresses that have reached the client's own cluster meanwhile. The Cluster's mutex guards it.
	atHome map[netip.AddrPort]bool
	// hasFailed means that a round has found no majority. That mutex guards it too.
	hasFailed bool
}

// isRunning accepts a nil receiver.
func (i *inquiry) isRunning() bool {
	return i != nil && i.ctx.Err() == nil
}

// NoteAttached records whether the session is attached, which proves that its cluster still serves.
func (c *Cluster) NoteAttached(attached bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.attached = attached
	if attached && c.inquiry.isRunning() {
		c.inquiry.end()
	}
}

// noteAtHome records an answer of the client's own cluster. It needs mu.
func (c *Cluster) noteAtHome(address netip.AddrPort) {
	if c.inquiry.isRunning() {
		c.inquiry.atHome[address] = true
	}
}

// suspect starts an inquiry if one is due, after a new connection has reached another cluster. It needs mu.
func (c *Cluster) suspect(other string) {
	if c.attached || c.inquiry.isRunning() {
		return
	}
	if c.inquiry != nil && c.inquiry.hasFailed {
		// If each attempt started an inquiry, a balancer could give the true member to every inquiry, and the foreign one
		// to every attempt.
		c.inquiry = nil
		return
	}
	ctx, end := context.WithCancel(c.closed)
	c.inquiry = &inquiry{other: other, ctx: ctx, end: end, atHome: map[netip.AddrPort]bool{}}
	go c.inquire(c.inquiry)
}

func (c *Cluster) inquire(i *inquiry) {
	defer i.end()
	for range inquiryRounds {
		round := c.startCensus(i.ctx, c.options.Patience, 1, (*conn).retire)
		hasPassed := round.await(nil, func() bool {
			c.mu.Lock()
			defer c.mu.Unlock()
			return round.answers.hasMajority(i.other, i.atHome)
		})
		if !hasPassed {
			c.mu.Lock()
			i.hasFailed = true
			c.mu.Unlock()
			Pause(i.ctx, pauseAfterFailure)
			return
		}
		if Pause(i.ctx, roundPause) != nil {
			return
		}
	}
	c.options.GiveUp(func() bool { return c.conclude(i) })
}

// conclude follows the other cluster if it may. It reports false if the session has attached after the last round.
func (c *Cluster) conclude(i *inquiry) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !i.isRunning() {
		return false
	}
	if len(i.atHome) == 0 {
		c.options.Warn("cluster_changed", fmt.Sprintf("the cluster %s has replaced %s, and this client follows it", i.other, c.home))
		c.home = i.other
		c.generation++
		clear(c.strays)
	}
	return true
}
