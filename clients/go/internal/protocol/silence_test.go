package protocol

import (
	"slices"
	"testing"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

// quiet has a session whose first Ping is due at 15 s, and an Enter that was sent at 1 s.
func quiet(t *testing.T, addresses int) script {
	s := idler(t, addresses, 600)
	s.showsChecks = true
	s.at(second, Acquire{Handle: 1, Wants: wants}, Send{1, enter(1).Request})
	return s
}

// checks steps the machine until a time, lets each check pass at once, and returns when they have begun.
func (s script) checks(until time.Duration) (times []time.Duration) {
	for now := s.NextTick(); now < until; now = s.NextTick() {
		if slices.Contains(s.Step(now, Tick{}), Action(Check{s.stream})) {
			times = append(times, now)
			s.Step(now, Checked{})
		}
	}
	return times
}

func TestEachRequestWithoutAnAnswerHasItsMemberCheckedEverMoreRarely(t *testing.T) {
	for _, event := range []Event{Acquire{Handle: 2, Wants: wants}, Release{1}, Downgrade{1}} {
		s := quiet(t, 3)
		s.at(second, granted, Grant{1, granted})
		s.Step(2*second, event)
		areMillis(t, s.checks(14*second), 2500, 3500, 5500, 9500)
	}
	s := idler(t, 3, 600)
	s.Step(2*second, Close{})
	areMillis(t, s.checks(4*second), 2500, 3500)
}

func TestAHolderThatWaitsForNothingStartsNoCheck(t *testing.T) {
	s := quiet(t, 3)
	s.at(second, granted, Grant{1, granted})
	areMillis(t, s.checks(24*second))
}

func TestOneCheckRunsAtATime(t *testing.T) {
	s := quiet(t, 3)
	s.due(1500*milli, Check{1})
	s.at(9*second, Tick{})
	s.at(9*second, Checked{})
	s.due(10*second, Check{1})
}

func TestAHeartbeatEndsTheDoublingOfAWaitersSilence(t *testing.T) {
	s := quiet(t, 3)
	s.at(second, wire.Queued{ID: 1})
	areMillis(t, s.checks(6*second), 2500, 5500)
	s.at(6*second, wire.Asked{ID: 9})
	areMillis(t, s.checks(13*second), 12000)
	s.at(13*second, wire.Heartbeat{})
	areMillis(t, s.checks(15*second), 14500)
}

func TestTheChecksOfOneWaitDoNotDelayThoseOfTheNext(t *testing.T) {
	s := quiet(t, 3)
	s.at(second, wire.Queued{ID: 1})
	areMillis(t, s.checks(6*second), 2500, 5500)
	s.Step(6*second, Acquire{Handle: 2, Wants: wants})
	s.at(6*second, wire.Queued{ID: 2})
	areMillis(t, s.checks(8*second), 7500)
}

func TestAStallStartsASearchWhoseAttemptsAreCheckedToo(t *testing.T) {
	s := quiet(t, 3)
	s.due(1500*milli, Check{1})
	s.at(2*second, Stalled{1}, Late{1}, Begin{2, NeedAttach, 1})
	s.at(2*second, Checked{})
	s.due(3*second, Check{2})
	s.at(3500*milli, Stalled{2}, Late{2}, Drop{2}, Begin{3, NeedAttach, 1})
	s.at(3500*milli, Connected{3}, Drop{1}, attachOn(3, 2))
}

func TestAStalledStreamThatAnswersInTimeStays(t *testing.T) {
	s := quiet(t, 3)
	s.at(second, Stalled{1}, Late{1}, Begin{2, NeedAttach, 1})
	s.at(second, granted, Grant{1, granted}, Ready{1}, Drop{2})
}

func TestBehindAProxyOnlyAPingShowsThatTheStreamIsAlive(t *testing.T) {
	pinged := func() script {
		s := quiet(t, 1)
		s.due(1500*milli, Send{1, wire.Ping{ID: 1}}, Check{1})
		return s
	}
	pinged().due(3*second, Late{1}, Begin{2, NeedAttach, 1})
	s := pinged()
	s.at(2*second, wire.Renewed{PingID: 1})
	s.due(3*second, Send{1, wire.Ping{ID: 2}})
}

func TestAWaiterThatWasRemovedByForceDuringAReconnectionStaysRemoved(t *testing.T) {
	s := holder(t, 0)
	forced := wire.Lost{ID: 2, Cause: wire.CauseForced}
	s.at(0, Acquire{Handle: 2, Wants: wants}, enter(2))
	s.at(0, doubt, Drop{}, attach(2))
	s.at(0, granted)
	s.at(0, forced, Fail{2, forced})
	s.at(0, attached, Ready{}, send(wire.Leave{ID: 2}))
}
