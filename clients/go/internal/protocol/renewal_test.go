package protocol

import (
	"testing"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

func TestEachDeadlineIsExactAndHasATick(t *testing.T) {
	s := holder(t, 0)
	s.due(3*second, ping(1))
	s.due(5*second, Late{})
	s.at(9400*milli-1, Tick{}, Late{})
	s.due(9400*milli, lost1(wire.CauseUnconfirmed))
}

func TestTheTimesFollowTheGrantedTTLAndRenewalsAtMostAMinuteOfIt(t *testing.T) {
	for _, c := range []struct {
		ttl                      int64
		pingAt, lateAt, cancelAt time.Duration
	}{
		{30, 7500 * milli, 12500 * milli, 22500 * milli},
		{600, 15 * second, 25 * second, 450 * second},
	} {
		s := opening(t, Settings{})
		s.at(0, wire.Attached{Lease: 7, TTLSeconds: c.ttl}, Ready{})
		s.at(0, Acquire{Handle: 1, Wants: wants}, enter(1))
		s.at(0, wire.Queued{ID: 1})
		s.due(c.pingAt, ping(1))
		s.due(c.lateAt, Late{})
		if s.cancelAt() != c.cancelAt {
			t.Errorf("with a TTL of %d s, work ends at %v", c.ttl, s.cancelAt())
		}
	}
}

func TestASlowAnswerGivesTheNextTwiceItsTimeButAHolderAtMostAThirdOfTheTTL(t *testing.T) {
	for _, c := range []struct {
		holds       bool
		took, limit time.Duration
	}{
		{true, 500 * milli, 2 * second},
		{true, 1500 * milli, 3 * second},
		{true, 2500 * milli, 4 * second},
		{false, 2500 * milli, 5 * second},
	} {
		s := holder(t, 0)
		if !c.holds {
			s.at(0, Release{1}, send(wire.Leave{ID: 1}))
			s.at(0, wire.Left{ID: 1})
		}
		s.due(3*second, ping(1))
		s.Step(3*second+c.took, Received{s.stream, wire.Renewed{PingID: 1}})
		s.due(6*second, ping(2))
		s.due(6*second+c.limit, Late{})
	}
}

func TestASlowAnswerDoesNotDelayClosingBehindAProxy(t *testing.T) {
	s := opening(t, Settings{Addresses: func() int { return 1 }})
	s.Step(5*second, Received{s.stream, wire.Attached{Lease: 7, TTLSeconds: 60}})
	s.at(5*second, Close{}, send(wire.Close{}))
	s.due(5500*milli, ping(1))
	s.due(7*second, Late{})
}

func TestOnePingIsEarlyAfterAnAttachOrAStall(t *testing.T) {
	s := searcher(t, 3)
	s.settings.Jitter = func() float64 { return 0.5 }
	s.Step(second, Broken{Stream: 1})
	s.succeed()
	var sent []time.Duration
	for _, took := range []time.Duration{0, 0, 1600 * milli, 0, 0, 0} {
		s.renew(took)
		sent = append(sent, s.renewalAt)
	}
	areMillis(t, sent, 2500, 5500, 8500, 11500, 13000, 16000)
}
