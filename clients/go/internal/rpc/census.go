package rpc

import (
	"context"
	"net/netip"
	"net/url"
	"sync"
	"time"
)

// A census asks every address for its cluster, on fresh connections.
type census struct {
	changed chan struct{}

	// mu guards the rest. await holds it while it tests a condition.
	mu      sync.Mutex
	answers answers
	// named has every answer with a cluster, also several of one address.
	named []naming
	// Each address is asked so many times. open and ended count the questions.
	times, open, ended int
}

type naming struct{ host, cluster string }

// startCensus asks a sole address sole times. The questions end with ctx, or after the limit. dispose gets
// each connection that has answered.
func (c *Cluster) startCensus(ctx context.Context, limit time.Duration, sole int, dispose func(*conn)) *census {
	c.mu.Lock()
	members := c.members
	c.mu.Unlock()
	s := &census{changed: make(chan struct{}, 1), answers: answers{}, times: 1, open: len(members)}
	for _, member := range members {
		s.answers[member] = map[netip.AddrPort]answer{}
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	note := func(member *url.URL, address netip.AddrPort, it answer) {
		if ctx.Err() != nil {
			it.failure = nil
		}
		if isLast := s.note(member, address, it); isLast {
			cancel()
		}
	}
	for _, member := range members {
		go func() {
			addresses, err := c.addresses(ctx, member)
			if err != nil {
				note(member, netip.AddrPort{}, answer{failure: broken(member.String(), err)})
				return
			}
			for range s.expect(member, addresses, sole) {
				for _, address := range addresses {
					go func() { note(member, address, c.ask(ctx, member, address, dispose)) }()
				}
			}
		}()
	}
	return s
}

func (c *Cluster) ask(ctx context.Context, member *url.URL, address netip.AddrPort, dispose func(*conn)) answer {
	conn, err := c.open(ctx, member, []netip.AddrPort{address})
	if err != nil {
		return answer{failure: unsent(member.String(), err)}
	}
	if failure := c.identify(ctx, conn); failure != nil {
		conn.retire()
		return answer{failure: failure}
	}
	defer dispose(conn)
	return answer{cluster: conn.cluster}
}

// expect enters the addresses of a member as silent, and returns how often to ask each.
func (s *census) expect(member *url.URL, addresses []netip.AddrPort, sole int) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.answers) == 1 && len(addresses) == 1 {
		s.times = sole
	}
	for _, address := range addresses {
		s.answers[member][address] = answer{}
	}
	s.open += len(addresses)*s.times - 1
	return s.times
}

func (s *census) note(member *url.URL, address netip.AddrPort, it answer) (isLast bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if it.cluster != "" {
		s.named = append(s.named, naming{member.Host, it.cluster})
	}
	if s.answers[member][address].cluster == "" {
		s.answers[member][address] = it
	}
	s.open--
	s.ended++
	select {
	case s.changed <- struct{}{}:
	default:
	}
	return s.open == 0
}

// await reports whether the condition is met before all questions have ended, and before a timeout that is not nil.
func (s *census) await(timeout <-chan time.Time, condition func() bool) bool {
	for {
		s.mu.Lock()
		isMet, isComplete := condition(), s.isComplete()
		s.mu.Unlock()
		if isMet || isComplete {
			return isMet
		}
		select {
		case <-s.changed:
		case <-timeout:
			return false
		}
	}
}

// hasEnough reports whether any address has named its cluster, or a sole one on most of its connections.
func (s *census) hasEnough() bool { return 2*len(s.named) > s.times }

func (s *census) hasHalf() bool { return s.open <= s.ended }

func (s *census) isComplete() bool { return s.open == 0 }
