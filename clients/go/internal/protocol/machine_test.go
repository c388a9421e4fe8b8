package protocol

import (
	"cmp"
	"errors"
	"reflect"
	"testing"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

// The shared rules are checked by tests/clients in the repository. These tests cover exact times, and what only
// this client does.

const second, milli = time.Second, time.Millisecond

var (
	wants    = []wire.Want{{Name: "a", Weight: 1, Limit: 1}}
	open     = send(wire.Open{TTLSeconds: 12})
	relax    = send(wire.Relax{ID: 1, Name: "a", Weight: 1, Limit: wire.ReadLimit})
	attached = wire.Attached{Lease: 7, TTLSeconds: 12}
	doubt    = Broken{Fault: Doubt}
)

// Unless a script isExact, it hides the search: a machine without a stream is connected at once, messages and faults
// belong to the latest stream, and no ids of streams are compared.
type script struct {
	*testing.T
	*Machine
	isExact, showsChecks bool
}

// at steps the machine and requires exactly these actions. The texts of losses are not compared.
func (s script) at(now time.Duration, event any, want ...Action) {
	s.Helper()
	latest := cmp.Or(s.stream, s.lastStream)
	if broken, ok := event.(Broken); ok && !s.isExact {
		broken.Stream = latest
		event = broken
	} else if _, ok := event.(Event); !ok {
		event = Received{latest, event}
	}
	got := s.Step(now, event.(Event))
	if s.link == down && !s.isExact {
		got = append(got, s.Step(now, Connected{Stream: s.lastStream})...)
	}
	var shown []Action
	for _, action := range got {
		if lose, ok := action.(Lose); ok {
			action = lost1(lose.Lost.Cause)
		} else if _, ok := action.(Check); ok && !s.showsChecks {
			continue
		} else if !s.isExact {
			action = withoutSearch(action)
		}
		if action != nil {
			shown = append(shown, action)
		}
	}
	if !reflect.DeepEqual(shown, want) {
		s.Fatalf("%#v at %v:\n got %#v\nwant %#v", event, now, shown, want)
	}
}

func withoutSearch(action Action) Action {
	switch action := action.(type) {
	case Begin:
		return nil
	case Send:
		return send(action.Request)
	case Drop:
		return Drop{}
	case Late:
		return Late{}
	case Ready:
		return Ready{}
	}
	return action
}

// due requires these actions at exactly this time, and a tick for it.
func (s script) due(now time.Duration, want ...Action) {
	s.Helper()
	s.at(now-1, Tick{})
	if next := s.NextTick(); next != now {
		s.Fatalf("the next tick is at %v, want %v", next, now)
	}
	s.at(now, Tick{}, want...)
}

func lost1(cause wire.Cause) Lose { return Lose{1, wire.Lost{Cause: cause}} }

func send(request wire.Request) Send { return Send{Request: request} }

func ping(id uint64) Send { return send(wire.Ping{ID: id}) }

func enter(id uint64) Send { return send(wire.Enter{ID: id, Wants: wants}) }

func attach(epoch uint64) Send { return send(wire.Attach{Lease: 7, Epoch: epoch}) }

// opening has sent Open for 12 s at time 0. It has no jitter, and by default a hundred addresses.
func opening(t *testing.T, settings Settings) script {
	settings.TTL, settings.Jitter = 12*second, func() float64 { return 0 }
	if settings.Addresses == nil {
		settings.Addresses = func() int { return 100 }
	}
	s := script{T: t, Machine: New(0, settings)}
	s.at(0, Tick{}, open)
	return s
}

// holder has a TTL of 12 s and holds "a" from time 0: Ping is due at 3 s, the work ends at 9.4 s, until is 11.4 s.
func holder(t *testing.T, watchdog time.Duration) script {
	s := opening(t, Settings{Grace: 2 * second, Watchdog: watchdog})
	s.at(0, attached, Ready{})
	s.at(0, Acquire{Handle: 1, Wants: wants, Watched: true}, enter(1))
	s.at(0, granted, Grant{1, granted})
	return s
}

func TestARenewalThatIsReadTooLateRevivesNothing(t *testing.T) {
	s := holder(t, 0)
	s.at(4*second, Tick{}, ping(1))
	s.at(10*second, wire.Renewed{PingID: 1}, lost1(wire.CauseUnconfirmed), ping(2))
	s.at(10*second, wire.Granted{ID: 1, Token: 5})
	s.at(10*second, Release{1}, send(wire.Leave{ID: 1}))
}

func TestADowngradeIsRepeatedUnlessItHasTakenEffect(t *testing.T) {
	s := holder(t, 0)
	s.at(0, Downgrade{1}, relax)
	s.at(0, doubt, Drop{}, attach(2))
	s.at(0, wire.Granted{ID: 1, Token: 5, Places: []wire.Held{{Name: "a", Limit: 1}}})
	s.at(0, attached, Ready{}, relax)
	s.at(second, doubt, Drop{}, attach(3))
	relaxed := []wire.Held{{Name: "a", Limit: wire.ReadLimit}}
	s.at(second, wire.Granted{ID: 1, Token: 5, Places: relaxed}, Downgraded{Handle: 1})
	s.at(second, attached, Ready{})
}

func TestAHoldThatComesBackWithAnotherTokenIsLost(t *testing.T) {
	s := holder(t, 0)
	s.at(0, doubt, Drop{}, attach(2))
	s.at(0, wire.Granted{ID: 1, Token: 6}, lost1(wire.CauseKeyDeleted))
}

func TestAHoldReleasedDuringAnAttachIsLeftAfterIt(t *testing.T) {
	s := holder(t, 0)
	s.at(0, doubt, Drop{}, attach(2))
	s.at(0, wire.Granted{ID: 1, Token: 5})
	s.at(0, Release{1})
	s.at(0, attached, Ready{}, send(wire.Leave{ID: 1}))
}

func TestARefusedLeaveIsRepeatedOnANewStream(t *testing.T) {
	s := holder(t, 0)
	s.at(0, Release{1}, send(wire.Leave{ID: 1}))
	s.at(0, wire.Refused{ID: 1, Command: wire.CommandLeave, Reason: wire.ReasonTooManyRequests}, Drop{}, attach(2))
	s.at(0, wire.Granted{ID: 1, Token: 5})
	s.at(0, attached, Ready{}, send(wire.Leave{ID: 1}))
}

func TestTheWatchdogEndsOnlyItsOwnHoldAndLeavesItATTLLater(t *testing.T) {
	s := holder(t, 2*second)
	other := wire.Granted{ID: 2, Token: 6}
	s.at(0, Acquire{Handle: 2, Wants: wants}, enter(2))
	s.at(0, other, Grant{2, other})
	s.at(500*milli, Progress{1})
	s.at(2*second, Tick{})
	s.due(2500*milli, lost1(wire.CauseUnconfirmed))
	for id := range uint64(4) {
		now := time.Duration(id+1) * 3 * second
		s.at(now, Tick{}, ping(id+1))
		s.at(now, wire.Renewed{PingID: id + 1})
	}
	s.due(14500*milli, send(wire.Leave{ID: 1}))
	if s.at(14500*milli, Release{1}); !s.Placed(1) || s.requests[2].state != holding {
		t.Fatal("the release must be awaited, and the other hold must continue")
	}
}

func TestTheWatchdogCountsOnlyWhileItIsOn(t *testing.T) {
	s := holder(t, second)
	s.at(0, Watch{1, false})
	s.at(1500*milli, Watch{1, true})
	s.due(2500*milli, lost1(wire.CauseUnconfirmed))
}

func TestARejectedAttachFailsWaitersAndIsRepeatedForAHolder(t *testing.T) {
	s := holder(t, 0)
	denied := errors.New("denied")
	s.at(0, Acquire{Handle: 2, Wants: wants}, enter(2))
	s.at(0, doubt, Drop{}, attach(2))
	s.at(0, Broken{Fault: Rejected, Err: denied}, Drop{}, Fail{2, denied})
	s.at(10*second, Tick{}, lost1(wire.CauseUnconfirmed), attach(3))
}

func TestCloseRenewsUntilTheWorkHasReturned(t *testing.T) {
	s := holder(t, 0)
	s.at(0, Close{})
	s.at(4*second, Tick{}, ping(1))
	s.at(4*second, Release{1}, send(wire.Leave{ID: 1}), send(wire.Close{}))
	s.at(4*second, doubt, Drop{}, attach(2))
	s.at(4*second, attached, Ready{}, send(wire.Close{}))
	s.at(4*second, wire.Closed{}, Drop{}, Stop{})
	s.at(time.Hour, Tick{})
}

func TestCloseEndsASessionThatIsBeingOpenedAndOpensNoOther(t *testing.T) {
	closing := func() script {
		s := opening(t, Settings{})
		s.at(0, Close{})
		return s
	}
	closing().at(0, attached, Ready{}, send(wire.Close{}))
	closing().at(0, doubt, Drop{}, Stop{})
	closing().at(2*second, Tick{}, Drop{}, Stop{})
}

func TestAnExplainWaitsUntilTheLeaderCanAnswerIt(t *testing.T) {
	s, explain := holder(t, 0), send(wire.Explain{ID: 2})
	s.at(0, Acquire{Handle: 2, Wants: wants}, enter(2))
	s.at(0, Explain{2})
	s.at(0, wire.Queued{ID: 2}, explain)
	obstacle := wire.Obstacle{Name: "a", Token: 5}
	s.at(0, wire.Explained{ID: 2, Obstacle: obstacle}, Obstructed{2, obstacle})

	s.at(0, doubt, Drop{}, attach(2))
	s.at(0, Acquire{Handle: 3, Wants: wants})
	s.at(0, Explain{2})
	s.at(0, Explain{3})
	s.at(0, granted)
	s.at(0, wire.Queued{ID: 2})
	s.at(0, attached, Ready{}, explain, send(wire.Enter{ID: 3, Wants: wants, Explain: true}))
}
