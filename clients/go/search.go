package holdfast

// The search for the session's next stream. Its attempts overlap, and the first that is ready wins. All of it but run
// needs the session's mutex.

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// A further attempt waits while so many run. A holder behind a proxy has time for fewer.
	maxAttempts = 16
	// Once each endpoint has failed, the pause after a failure doubles from firstPause to longestPause.
	firstPause   = 20 * time.Millisecond
	longestPause = 500 * time.Millisecond
)

type search struct {
	need protocol.Need
	// attempts has those that run.
	attempts map[*stream]bool
	latest   *stream
	misses   int
	// next begins another attempt.
	next *time.Timer
}

// A stream is an attempt, and then perhaps the session's stream.
type stream struct {
	member   int
	endpoint string
	cancel   context.CancelCauseFunc
	// line is nil until the attempt is ready.
	line *rpc.Line
}

// steer starts or ends the search, as the machine needs.
func (s *session) steer() {
	need, before := s.machine.Need(), s.search.need
	mends := func(need protocol.Need) bool { return need == protocol.NeedAttach || need == protocol.NeedReplace }
	if need == before || mends(need) && mends(before) {
		s.search.need = need
		return
	}
	s.endSearch()
	if need != protocol.NeedNothing {
		if s.stream != nil {
			// An earlier search that found nothing may have left the turn with this member.
			s.member = s.stream.member + 1
		}
		s.search = search{need: need, attempts: map[*stream]bool{}}
		s.attempt()
	}
}

func (s *session) endSearch() {
	for attempt := range s.search.attempts {
		attempt.cancel(nil)
	}
	if s.search.next != nil {
		s.search.next.Stop()
	}
	s.search = search{}
}

func (s *session) attempt() {
	need, addresses := s.search.need, s.cluster.AddressCount()
	hasTriedAll := need == protocol.NeedMove && s.search.misses+len(s.search.attempts) >= addresses-1
	if hasTriedAll || len(s.search.attempts) >= maxAttempts {
		return
	}
	ctx, cancel := context.WithCancelCause(context.Background())
	own := &stream{member: s.nextMember(), cancel: cancel}
	own.endpoint = s.cluster.Endpoint(own.member)
	plan := rpc.Attempt{Member: own.member, Need: need, IsPatient: s.machine.IsPatient()}
	if s.stream != nil {
		plan.Present = s.stream.line
	}
	s.search.attempts[own] = true
	s.search.latest = own
	if need == protocol.NeedLogin {
		own.endpoint = s.stream.endpoint
	} else {
		s.attemptAfter(s.machine.HeadStart(len(s.search.attempts), addresses))
	}
	s.streams.Add(1)
	go s.run(ctx, own, plan)
}

// nextMember returns the next in turn among those with the fewest running attempts.
func (s *session) nextMember() int {
	if s.search.need == protocol.NeedLogin {
		return s.stream.member
	}
	size := s.cluster.Size()
	busy := make([]int, size)
	for attempt := range s.search.attempts {
		busy[attempt.member%size]++
	}
	member := s.member % size
	for busy[member] > slices.Min(busy) {
		member = (member + 1) % size
	}
	s.member = member + 1
	return member
}

func (s *session) attemptAfter(delay time.Duration) {
	var timer *time.Timer
	timer = time.AfterFunc(delay, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.step(protocol.Tick{})
		if s.search.next != timer {
			return
		}
		if latest := s.search.latest; s.search.attempts[latest] && !s.machine.Attached() {
			s.record(latest.endpoint, rpc.Silence(latest.endpoint))
		}
		s.attempt()
	})
	s.search.next = timer
}

// run is the goroutine of one stream.
func (s *session) run(ctx context.Context, own *stream, plan rpc.Attempt) {
	defer s.streams.Done()
	defer own.cancel(nil)
	plan.Ready = func(line *rpc.Line) bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.search.attempts[own] {
			own.line = line
			s.found = own
			s.step(protocol.Found{OnlyKeeps: line.OnlyKeeps})
		}
		return s.stream == own
	}
	plan.Receive = func(message []byte) error {
		response, err := wire.DecodeResponse(message)
		s.mu.Lock()
		defer s.mu.Unlock()
		if err == nil && s.stream == own {
			s.step(protocol.Received{Response: response})
			if _, asks := response.(wire.KeepSpare); asks {
				s.cluster.KeepSpare(own.line)
			}
		}
		return err
	}
	failure := s.cluster.Session(ctx, plan)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stream != own && !s.search.attempts[own] {
		return
	}
	broken := brokenBy(failure)
	if failure.Stays || broken.Fault == protocol.SessionEnded {
		s.member = own.member
	}
	if s.stream == own || !s.machine.Attached() {
		s.record(own.endpoint, failure)
	}
	if s.stream == own {
		s.step(broken)
	} else {
		s.missed(own, broken)
	}
}

// missed handles an attempt that has failed before it was ready. That never ends a stream that has holds.
func (s *session) missed(own *stream, broken protocol.Broken) {
	delete(s.search.attempts, own)
	s.search.misses++
	var pause time.Duration
	if beyond := s.search.misses - s.cluster.Size(); beyond >= 0 {
		pause = min(firstPause<<min(beyond, 10), longestPause, s.config.TTL/10)
		pause -= rand.N(pause / 2)
	}
	s.attemptAfter(pause)
	switch need := s.search.need; {
	case need == protocol.NeedLogin:
		s.step(protocol.LoginFailed(broken))
	case broken.Fault == protocol.Doubt:
	case need == protocol.NeedOpen || need == protocol.NeedAttach:
		s.step(broken)
	}
}
