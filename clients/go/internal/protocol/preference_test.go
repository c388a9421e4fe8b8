package protocol

import (
	"testing"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

// displaced is a holder that is not at its preferred address. A return is due at 5 s, and its next Ping at 6 s.
func displaced(t *testing.T) script {
	s := searcher(t, 3)
	s.settings.IsAway = func() bool { return true }
	s.renew(0)
	return s
}

// renew answers the next Ping after this time, and reports whether that begins a return.
func (s script) renew(took time.Duration) bool {
	s.Step(max(s.pingAt(), s.now), Tick{})
	s.Step(s.now+took, Received{s.stream, wire.Renewed{PingID: s.lastPing}})
	return s.search.need == NeedReturn
}

// untilReturn renews until a return begins, and returns how long that has taken.
func (s script) untilReturn() time.Duration {
	began := s.now
	for !s.renew(0) {
		if s.now > began+time.Hour {
			s.Fatal("the session does not return")
		}
	}
	return s.now - began
}

// succeed attaches the latest attempt.
func (s script) succeed() {
	id := s.lastStream
	for _, event := range []Event{Connected{Stream: id}, Accepted{id}, Received{id, granted}, Received{id, attached}} {
		s.Step(s.now, event)
	}
}

func TestAReturnKeepsTheStreamUntilItIsAccepted(t *testing.T) {
	returning := func() script {
		s := displaced(t)
		s.due(6*second, Send{1, wire.Ping{ID: 2}})
		s.at(6*second, Received{1, wire.Renewed{PingID: 2}}, Begin{2, NeedReturn, 1})
		if !s.IsForPreferred(2) {
			t.Fatal("the return goes to another address")
		}
		s.at(6*second, Connected{Stream: 2})
		return s
	}
	for _, fault := range []Fault{Doubt, SessionEnded, Rejected, Superseded} {
		s := returning()
		s.at(6*second, Broken{Stream: 2, Fault: fault}, Drop{Stream: 2})
		s.due(9*second, Send{1, wire.Ping{ID: 3}})
	}
	returning().at(9*second, Accepted{2}, Send{1, wire.Ping{ID: 3}}, Drop{Stream: 2})
	returning().at(7*second, Broken{Stream: 1}, Drop{Stream: 1}, Drop{Stream: 2}, begin(3))
	returning().at(7*second, Close{}, Drop{Stream: 2})
	s := returning()
	s.at(7*second, Accepted{2}, Drop{Stream: 1}, attachOn(2, 2))
	s.due(9800*milli, Late{2}, begin(3))
}

func TestAReturnWaitsWhileAnswersAreSlowOrValidityIsShort(t *testing.T) {
	s := displaced(t)
	if s.renew(601 * milli) {
		t.Fatal("it returns after a slow answer")
	}
	s.ttl = 4 * second
	if s.renew(0) {
		t.Fatal("it returns with 1.8 s left")
	}
	s.ttl = 12 * second
	s.until = s.now + s.ttl
	if !s.renew(600*milli) || !s.holds() {
		t.Fatal("it does not return with its hold")
	}
}

func TestReturnsBackOffUnlessTheyAreRefused(t *testing.T) {
	doubling := []time.Duration{12000, 21000, 42000, 81000, 162000, 300000, 300000}
	for name, c := range map[string]struct {
		react  func(script)
		pauses []time.Duration
	}{
		"down":  {func(s script) { s.Step(s.now, refuse(s.lastStream)) }, []time.Duration{6000, 6000, 6000}},
		"slow":  {func(script) {}, doubling},
		"flaps": {func(s script) { s.succeed(); s.Step(s.now, refuse(s.stream)); s.succeed() }, doubling},
	} {
		t.Run(name, func(t *testing.T) {
			s := displaced(t)
			s.untilReturn()
			var pauses []time.Duration
			for range c.pauses {
				c.react(s)
				pauses = append(pauses, s.untilReturn())
			}
			areMillis(t, pauses, c.pauses...)
		})
	}
}

func TestAMinuteAtThePreferredAddressResetsTheBackoff(t *testing.T) {
	for renewals, pause := range map[int]time.Duration{19: 42000, 20: 36000} {
		s, isAway := displaced(t), false
		s.untilReturn()
		s.settings.IsAway = func() bool { return isAway }
		s.succeed()
		s.settings.Jitter = func() float64 { return 1 }
		for range renewals {
			if s.renew(0) {
				t.Fatal("it leaves the preferred address")
			}
		}
		isAway = true
		areMillis(t, []time.Duration{s.untilReturn()}, pause)
	}
}

func TestASearchBeginsAtThePreferredAddress(t *testing.T) {
	for event, want := range map[Event]bool{
		Broken{Stream: 1}:              true,
		Received{1, wire.Move{}}:       true,
		Broken{Stream: 1, Stays: true}: false,
		NewPassword{}:                  false,
	} {
		s := displaced(t)
		s.Step(s.now, event)
		first := s.IsForPreferred(2)
		s.Step(s.now, refuse(2))
		if first != want || s.IsForPreferred(3) {
			t.Errorf("after %#v, the attempts prefer it: %v, %v", event, first, s.IsForPreferred(3))
		}
	}
}
