package protocol

import (
	"slices"
	"testing"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

// searcher holds a lock on stream 1, and has this many addresses. Its script shows all actions, and connects nothing.
func searcher(t *testing.T, addresses int) script {
	s := holder(t, 0)
	s.settings.Addresses = func() int { return addresses }
	s.isExact = true
	return s
}

func begin(id StreamID) Begin { return Begin{Stream: id, Need: NeedAttach} }

func attachOn(id StreamID, epoch uint64) Send { return Send{id, attach(epoch).Request} }

var granted = wire.Granted{ID: 1, Token: 5}

// racers has lost its stream at 1 s. The attempts 2 and 3 have sent Attach, at 1 s and 3.8 s.
func racers(t *testing.T) script {
	s := searcher(t, 3)
	s.at(second, Broken{Stream: 1}, Drop{Stream: 1}, begin(2))
	s.at(second, Connected{Stream: 2}, attachOn(2, 2))
	s.due(3800*milli, Late{2}, begin(3))
	s.at(3800*milli, Connected{Stream: 3}, attachOn(3, 2))
	return s
}

// beginnings steps the machine until a time, and returns when attempts have begun. react may end each.
func (s script) beginnings(until time.Duration, first Event, react func(StreamID) Event) (times []time.Duration) {
	events := []Event{first}
	for now := s.now; now < until; {
		for _, action := range s.Step(now, events[0]) {
			if begin, ok := action.(Begin); ok {
				times = append(times, now)
				events = append(events, react(begin.Stream))
			}
		}
		if events = events[1:]; len(events) == 0 {
			now, events = s.NextTick(), []Event{Tick{}}
		}
	}
	return times
}

func hang(StreamID) Event { return Tick{} }

func refuse(id StreamID) Event { return Broken{Stream: id} }

// idler has a session with this TTL and no request, on a stream that is a second old.
func idler(t *testing.T, addresses int, ttl int64) script {
	s := opening(t, Settings{Addresses: func() int { return addresses }})
	s.at(0, wire.Attached{Lease: 7, TTLSeconds: ttl}, Ready{})
	s.at(second, Tick{})
	s.isExact = true
	return s
}

func areMillis(t *testing.T, got []time.Duration, want ...time.Duration) {
	t.Helper()
	for i := range got {
		got[i] /= milli
	}
	if !slices.Equal(got, want) {
		t.Fatalf("got %d ms, want %d", got, want)
	}
}

func TestALateStreamServesUntilAnAttemptIsConnected(t *testing.T) {
	late := func() script {
		s := searcher(t, 3)
		s.due(3*second, Send{1, wire.Ping{ID: 1}})
		s.due(5*second, Late{1}, Begin{2, NeedAttach, 1})
		return s
	}
	late().at(5*second, Connected{Stream: 2}, Drop{1}, attachOn(2, 2))
	late().at(5*second, Broken{Stream: 2, Fault: Rejected}, Drop{Stream: 2})
	s := late()
	s.at(5*second, Received{1, wire.Renewed{PingID: 1}}, Ready{1}, Drop{Stream: 2})
	s.at(5*second, Connected{Stream: 2})
}

func TestEitherRacerWinsAndValidityCountsFromTheFirstSending(t *testing.T) {
	for winner, loser := range map[StreamID]StreamID{2: 3, 3: 2} {
		s := racers(t)
		s.at(3900*milli, Received{loser, wire.Move{}})
		s.at(3900*milli, Received{loser, nil})
		s.at(3900*milli, Received{winner, granted}, Drop{Stream: loser})
		s.at(3900*milli, Received{loser, attached})
		s.at(3900*milli, Received{winner, attached}, Ready{winner})
		if s.until != second+11400*milli {
			t.Fatalf("the lease is valid until %v", s.until)
		}
	}
}

func TestSupersededRaisesTheEpochWhenTheNextAttemptIsDue(t *testing.T) {
	superseded := func() script {
		s := racers(t)
		s.at(4*second, Broken{Stream: 3, Fault: Superseded}, Drop{Stream: 3})
		s.due(3800*milli+5600*milli/3, begin(4))
		return s
	}
	superseded().at(6*second, Received{2, granted}, Drop{Stream: 4})
	superseded().at(6*second, Connected{Stream: 4}, Drop{Stream: 2}, attachOn(4, 3))
}

func TestARaceIsOpenWhileAnyRacerRuns(t *testing.T) {
	s := racers(t)
	s.at(4*second, Broken{Stream: 2}, Drop{Stream: 2}, begin(4))
	s.at(4*second, Connected{Stream: 4}, attachOn(4, 2))
	s.at(4*second, Broken{Stream: 3}, Drop{Stream: 3})
	s.at(4*second, Broken{Stream: 4}, Drop{Stream: 4}, begin(5))
	s.at(4*second, Connected{Stream: 5}, attachOn(5, 3))
}

func TestAnyRacerEndsTheSession(t *testing.T) {
	s := racers(t)
	s.at(4*second, Keep{})
	s.at(4*second, Broken{Stream: 3, Fault: SessionEnded},
		Drop{Stream: 3}, lost1(wire.CauseLeaseEnded), Drop{Stream: 2}, Begin{Stream: 4, Need: NeedOpen})
}

func TestAWinnerThatHangsBeforeAttachedIsReplaced(t *testing.T) {
	s := racers(t)
	s.at(4*second, Received{3, granted}, Drop{Stream: 2})
	s.due(6*second, Late{3}, Begin{4, NeedAttach, 3})
	s.at(6*second, Connected{Stream: 4}, Drop{3}, attachOn(4, 3))
}

func TestAHolderHedgesAfterAThirdOfItsTimeAndRepeatsStaleAttempts(t *testing.T) {
	for addresses, want := range map[int][]time.Duration{
		3: {1000, 3800, 5666, 6911, 7740, 8293, 8662, 8908, 9072},
		1: {1000, 3800, 5666, 6911, 7740, 8293, 8662, 8908, 9072},
	} {
		s := searcher(t, addresses)
		s.at(second, Tick{})
		areMillis(t, s.beginnings(time.Minute, Broken{Stream: 1}, hang), want...)
	}
}

func TestWithoutHoldsHedgingSlowsDownAndAnAttemptHasAMinute(t *testing.T) {
	got := idler(t, 1, 12).beginnings(74*second, Broken{Stream: 1}, hang)
	areMillis(t, got, 1000, 3000, 5000, 9000, 17000, 27000, 37000, 47000, 73000)
}

func TestThePauseAfterEachRoundGrowsUpToAThirdOfTheTTL(t *testing.T) {
	got := idler(t, 1, 12).beginnings(16*second, Broken{Stream: 1}, refuse)
	areMillis(t, got, 1000, 1100, 1200, 1400, 1800, 2600, 4200, 7400, 11400, 15400)
	s := idler(t, 3, 12)
	s.settings.Jitter = func() float64 { return 1 }
	areMillis(t, s.beginnings(1100*milli, Broken{Stream: 1}, refuse), 1000, 1000, 1000, 1075, 1075, 1075)
}

func TestOnlyOneReuseInARowWaitsForNoPause(t *testing.T) {
	stays := func(id StreamID) Event { return Broken{Stream: id, Stays: true} }
	areMillis(t, idler(t, 1, 12).beginnings(1200*milli, Broken{Stream: 1}, stays), 1000, 1000, 1100, 1100)
}

func TestAHolderPausesForAtMostItsHedgingDelay(t *testing.T) {
	s := searcher(t, 1)
	s.at(second, Tick{})
	got := s.beginnings(8*second, Broken{Stream: 1}, refuse)
	areMillis(t, got, 1000, 1100, 1200, 1400, 1800, 2600, 4200, 5933, 7088, 7859)
}

func TestAStreamThatBreaksAtOnceContinuesItsSearch(t *testing.T) {
	found := func() script {
		s := idler(t, 1, 600)
		s.at(second, Broken{Stream: 1}, Drop{Stream: 1}, begin(2))
		s.at(second, Connected{Stream: 2}, attachOn(2, 2))
		s.at(2*second, Received{2, attached}, Ready{2})
		return s
	}
	found().at(3*second, Broken{Stream: 2}, Drop{Stream: 2}, begin(3))
	for _, end := range []Event{nil, Close{}, Retry{}} {
		s := found()
		s.at(2500*milli, Broken{Stream: 2}, Drop{Stream: 2})
		if end == nil {
			s.due(4*second, begin(3))
		} else {
			s.at(2500*milli, end, begin(3))
		}
	}
}

func TestALateOpenIsReplacedByOneWithTwiceTheTime(t *testing.T) {
	s := opening(t, Settings{})
	var waits []time.Duration
	for range 7 {
		waits = append(waits, s.lateAt()-s.now)
		s.at(s.lateAt(), Tick{}, Late{})
		s.at(s.now, Connected{Stream: s.lastStream}, Drop{}, open)
	}
	areMillis(t, waits, 2000, 4000, 8000, 16000, 32000, 60000, 60000)
}

func TestAStoppingMemberIsLeftOnlyForOneThatAccepts(t *testing.T) {
	moving := func() script {
		s := searcher(t, 3)
		s.at(second, Received{1, wire.Move{}}, Begin{2, NeedMove, 1})
		s.at(second, Connected{Stream: 2})
		return s
	}
	moving().at(second, Accepted{2}, Drop{Stream: 1}, attachOn(2, 2))
	moving().at(second, Broken{Stream: 1}, Drop{Stream: 1}, attachOn(2, 2))
	s := moving()
	s.at(second, Broken{Stream: 2}, Drop{Stream: 2}, Begin{3, NeedMove, 1})
	s.at(3*second, Tick{}, Send{1, wire.Ping{ID: 1}})
	s.at(3*second, Received{1, wire.Renewed{PingID: 1}})
	s.due(6*second, Send{1, wire.Ping{ID: 2}}, Drop{Stream: 3})
}

func TestASlowLoginForANewPasswordIsNotHedged(t *testing.T) {
	s := searcher(t, 3)
	s.at(second, NewPassword{}, Begin{2, NeedLogin, 1})
	s.at(4*second, Tick{}, Send{1, wire.Ping{ID: 1}})
	s.at(4*second, Connected{Stream: 2}, Drop{Stream: 1}, attachOn(2, 2))
}

func TestAReuseCostsAMoveNoAddress(t *testing.T) {
	s := searcher(t, 3)
	s.at(second, Received{1, wire.Move{}}, Begin{2, NeedMove, 1})
	s.at(second, Broken{Stream: 2, Stays: true}, Drop{Stream: 2}, Begin{3, NeedMove, 1})
	s.at(second, Broken{Stream: 3}, Drop{Stream: 3}, Begin{4, NeedMove, 1})
	s.at(second, Broken{Stream: 4}, Drop{Stream: 4})
	// The stopping member has a turn only when its stream has ended.
	s.at(2*second, Broken{Stream: 1}, Drop{Stream: 1}, begin(5))
}

func TestTheAttachOfAMoveHasItsOwnHedgingDelay(t *testing.T) {
	s := searcher(t, 2)
	s.at(second, Received{1, wire.Move{}}, Begin{2, NeedMove, 1})
	s.at(4*second, Connected{Stream: 2}, Send{1, wire.Ping{ID: 1}})
	s.at(4*second, Accepted{2}, Drop{Stream: 1}, attachOn(2, 2))
	s.due(5800*milli, Late{2}, begin(3))
}

func TestAStaleAttemptCanStillWin(t *testing.T) {
	s := racers(t)
	s.beginnings(7*second, Tick{}, hang)
	if !s.IsStale(2) || s.IsStale(3) {
		t.Fatal("only the oldest attempt must be stale")
	}
	s.at(7*second, Received{2, granted}, Drop{Stream: 3}, Drop{Stream: 4}, Drop{Stream: 5})
}
