package rpc

// Each new connection first asks for the member's cluster, before any password is sent. A census asks all addresses:
// at the start, and after one has answered as another cluster.

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// After the first answer, the start waits for the others for the timeout divided by stragglers.
	stragglers = 50
	// It divides by this while most are silent, because a stray endpoint may be the nearest.
	majority = 5
	// censusPause is the least time between two censuses that a stray endpoint causes.
	censusPause = 500 * time.Millisecond
)

// connect opens a connection to a member of the client's own cluster.
func (c *Cluster) connect(ctx context.Context, member *url.URL) (*conn, *Error) {
	if failure := c.awaitHome(ctx, member); failure != nil {
		return nil, failure.before()
	}
	addresses, err := c.addresses(ctx, member)
	if err != nil {
		return nil, unsent(member.String(), err)
	}
	conn, failure := c.identify(ctx, member, addresses)
	if failure != nil {
		if home, _ := c.Home(); home != "" && failure.Code == Unimplemented {
			return nil, c.stray(member, "etcd")
		}
		return nil, failure.before()
	}
	c.mu.Lock()
	home := c.home
	if home == "" || sameCluster(home, conn.cluster) {
		c.home, c.absent, conn.generation = max(home, conn.cluster), nil, c.generation
		c.mu.Unlock()
		return conn, nil
	}
	c.census = c.census.orStart(func() (struct{}, *Error) { c.follow(home, conn.cluster); return struct{}{}, nil })
	c.mu.Unlock()
	conn.retire()
	c.avoid(conn.address)
	return nil, c.stray(member, conn.cluster)
}

// Home returns the name of the client's cluster, and how often that has changed.
func (c *Cluster) Home() (name string, generation int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.home, c.generation
}

// identify opens a connection whose cluster is set. etcd fails with Unimplemented.
func (c *Cluster) identify(ctx context.Context, member *url.URL, addresses []netip.AddrPort) (*conn, *Error) {
	conn, err := c.open(ctx, member, addresses)
	if err != nil {
		return nil, unsent(member.String(), err)
	}
	_, failure := conn.unary(ctx, wire.GetLockMethod, nil)
	if failure == nil || failure.Code == InvalidArgument {
		// Before release 0.4.0, only this call has the id and needs no login.
		var response []byte
		if response, failure = conn.unary(ctx, wire.TxnMethod, nil); failure == nil {
			conn.cluster = strconv.FormatUint(wire.DecodeClusterID(response), 16)
			return conn, nil
		}
	}
	if conn.cluster = failure.Cluster; conn.cluster == "" {
		conn.retire()
		c.avoid(conn.address)
		return nil, failure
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
	defer delete(c.absent, member)
	return c.absent[member]
}

func (c *Cluster) findHome() *Error {
	if c.Size() == 1 {
		if addresses, _ := c.addresses(c.closed, c.member(0)); len(addresses) <= 1 {
			return nil
		}
	}
	var home string
	var names, found []string
	absent := map[*url.URL]*Error{}
	for member, answers := range c.takeCensus(c.options.Timeout, true) {
		before := len(names)
		var failure *Error
		for _, it := range answers {
			if failure = cmp.Or(failure, it.failure); it.cluster != "" {
				home, names = max(home, it.cluster), append(names, it.cluster)
				found = append(found, member.Host+" is in "+it.cluster)
			}
		}
		if len(names) == before {
			absent[member] = cmp.Or(failure, broken(member.String(), ErrSilent))
		}
	}
	if slices.ContainsFunc(names, func(name string) bool { return !sameCluster(name, home) }) {
		slices.Sort(found)
		text := "they belong to different clusters: " + strings.Join(found, "; ")
		return &Error{Endpoint: "the endpoints", Code: InvalidArgument, Message: text}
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

func (c *Cluster) follow(former, next string) {
	defer sleep(c.closed, censusPause)
	if c.options.Bound() || !c.takeCensus(c.options.Patience, false).replaced(former, next) || c.options.Bound() {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.home, c.generation = next, c.generation+1
	clear(c.strays)
	c.options.Warn("cluster_changed", fmt.Sprintf("the cluster %s has replaced %s, and this client follows it", next, former))
}

// takeCensus asks every address. If it is hasty, it ends soon after the first answer.
func (c *Cluster) takeCensus(limit time.Duration, hasty bool) census {
	ctx, cancel := context.WithTimeout(c.closed, limit)
	defer cancel()
	var mu sync.Mutex
	var asking sync.WaitGroup
	c.mu.Lock()
	members := c.members
	c.mu.Unlock()
	result, began, open, ended, named := census{}, time.Now(), len(members), 0, false
	note := func(member *url.URL, address netip.AddrPort, it answer) {
		defer asking.Done()
		mu.Lock()
		defer mu.Unlock()
		if ctx.Err() != nil {
			it.failure = nil
		}
		if result[member] == nil {
			result[member] = map[netip.AddrPort]answer{}
		}
		result[member][address] = it
		if open, ended, named = open-1, ended+1, named || it.cluster != ""; hasty && named {
			patience := c.options.Timeout / stragglers
			if open > ended {
				patience = c.options.Timeout / majority
			}
			time.AfterFunc(max(time.Since(began), patience), cancel)
		}
	}
	ask := func(member *url.URL, address netip.AddrPort) {
		conn, failure := c.identify(ctx, member, []netip.AddrPort{address})
		if failure != nil {
			note(member, address, answer{failure: failure})
			return
		}
		conn.retire()
		note(member, address, answer{cluster: conn.cluster})
	}
	for _, member := range members {
		asking.Add(1)
		go func() {
			addresses, err := c.addresses(ctx, member)
			if err != nil {
				note(member, netip.AddrPort{}, answer{failure: broken(member.String(), err)})
				return
			}
			asking.Add(len(addresses) - 1)
			mu.Lock()
			open += len(addresses) - 1
			mu.Unlock()
			for _, address := range addresses {
				go ask(member, address)
			}
		}()
	}
	asking.Wait()
	return result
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
