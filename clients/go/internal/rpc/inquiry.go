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
	// This is longer than the session's pauses. If each of its attempts started an inquiry, a balancer could give the
	// true member to every inquiry, and the stray one to every attempt.
	pauseAfterFailure = 1500 * time.Millisecond
)

// An inquiry decides whether another cluster has replaced the client's own, by the rules in docs/reference/clients.md.
type inquiry struct {
	other string
	ctx   context.Context
	end   context.CancelFunc
	// atHome has the addresses that have reached the client's own cluster meanwhile. The Cluster's mutex guards it.
	atHome map[netip.AddrPort]bool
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

// suspect starts an inquiry if one is due. It needs mu.
func (c *Cluster) suspect(other string) {
	if c.attached || c.inquiry.isRunning() {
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
		pause := roundPause
		if !hasPassed {
			pause = pauseAfterFailure
		}
		select {
		case <-time.After(pause):
		case <-i.ctx.Done():
			return
		}
		if !hasPassed {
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
