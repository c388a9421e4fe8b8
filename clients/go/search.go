package holdfast

// The goroutines of the attempts that the machine begins, and the order of their members. All but run and stalled need
// the session's mutex.

import (
	"context"
	"maps"
	"slices"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

// A stream is an attempt, and then perhaps the session's stream.
type stream struct {
	id       protocol.StreamID
	member   int
	endpoint string
	cancel   context.CancelFunc
	line     *rpc.Line
}

func (s *session) begin(action protocol.Begin) {
	plan := rpc.Attempt{ID: action.Stream, Need: action.Need, LoginWait: s.machine.TTL() / 20}
	present := s.streams[action.Present]
	if present != nil {
		plan.Present = present.line
	}
	s.cluster.VacateStale(s.machine.IsStale)
	switch {
	case action.Need == protocol.NeedLogin:
		plan.Member = present.member
	case s.hasWinner:
		plan.Member, s.member, s.hasWinner = s.winner, s.winner+1, false
	case s.machine.IsForPreferred(action.Stream) && !s.cluster.AvoidsPreferred():
		plan.Member, plan.IsForPreferred = 0, true
		// The first endpoint gets no second turn in a row.
		s.member = max(s.member%s.cluster.Size(), 1)
	default:
		plan.Member = s.nextMember(present)
	}
	ctx, cancel := context.WithCancel(context.Background())
	own := &stream{id: action.Stream, member: plan.Member, endpoint: s.cluster.Endpoint(plan.Member), cancel: cancel}
	own.line = s.cluster.NewLine(ctx, plan)
	s.streams[own.id] = own
	s.running.Add(1)
	go s.run(own, plan)
}

func (s *session) isAway() bool {
	return s.cluster.IsAway(s.streams[s.machine.Stream()].line)
}

// nextMember returns the next in turn among the endpoints whose addresses are least occupied by attempts.
func (s *session) nextMember(present *stream) int {
	addresses := s.cluster.AddressCounts()
	load := make([]int, len(addresses))
	for _, attempt := range s.streams {
		if attempt != present && !s.machine.IsStale(attempt.id) {
			load[attempt.member%len(load)]++
		}
	}
	for member, count := range addresses {
		load[member] /= count
	}
	member := s.member % len(load)
	for load[member] > slices.Min(load) || s.cluster.PassesOver(member, s.passed) {
		member = (member + 1) % len(load)
	}
	s.member = member + 1
	return member
}

// run is the goroutine of one stream. The machine ignores its events once it has dropped it.
func (s *session) run(own *stream, plan rpc.Attempt) {
	defer s.running.Done()
	defer own.cancel()
	plan.Connected = func() { s.lockAndStep(protocol.Connected{Stream: own.id}) }
	plan.Accepted = func() { s.lockAndStep(protocol.Accepted{Stream: own.id}) }
	plan.Receive = func(message []byte) error {
		response, err := wire.DecodeResponse(message)
		if err == nil {
			s.lockAndStep(protocol.Received{Stream: own.id, Response: response})
		}
		return err
	}
	failure := s.cluster.Session(plan, own.line)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.streams[own.id] == nil {
		return
	}
	broken := brokenBy(failure)
	broken.Stream = own.id
	if broken.Stays || broken.Fault == protocol.SessionEnded {
		s.member = own.member
	}
	if own.id == s.machine.Stream() || !s.machine.Attached() {
		s.record(own.endpoint, failure)
	}
	s.step(broken)
}

func (s *session) drop(action protocol.Drop) {
	own := s.streams[action.Stream]
	delete(s.streams, own.id)
	own.cancel()
}

func (s *session) check(action protocol.Check) {
	line := s.streams[action.Stream].line
	s.running.Add(1)
	go func() {
		defer s.running.Done()
		s.cluster.Check(line)
		s.lockAndStep(protocol.Checked{})
	}()
}

// stalled searches at the winner of any check, if the session waits at the member that has lost it. It takes mu.
func (s *session) stalled(stall *rpc.Stall) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(s.streams)) {
		if own := s.streams[id]; own != nil && stall.Affects(own.line) {
			s.winner, s.hasWinner = stall.Winner, true
			s.step(protocol.Stalled{Stream: id})
		}
	}
}
