package protocol

import (
	"errors"
	"reflect"
	"testing"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

// The shared rules are checked by tests/clients in the repository. These tests cover exact times, and what only
// this client does.

const second = time.Second

var (
	wants = []wire.Want{{Name: "a", Weight: 1, Limit: 1}}
	open  = Dial{wire.Open{TTLSeconds: 12}}
	relax = Send{wire.Relax{ID: 1, Name: "a", Weight: 1, Limit: wire.ReadLimit}}
	doubt = Broken{Fault: Doubt}
)

type script struct {
	*testing.T
	*Machine
}

// at steps the machine and requires exactly these actions. A stream is found at once if there is none.
// The texts of losses are not compared.
func (s script) at(now time.Duration, event any, want ...Action) {
	s.Helper()
	if _, ok := event.(Event); !ok {
		event = Received{event}
	}
	got := s.Step(now, event.(Event))
	if s.link == down {
		got = append(got, s.Step(now, Found{})...)
	}
	for i, action := range got {
		if lose, ok := action.(Lose); ok {
			got[i] = lost1(lose.Lost.Cause)
		}
	}
	if !reflect.DeepEqual(got, want) {
		s.Fatalf("%#v at %v:\n got %#v\nwant %#v", event, now, got, want)
	}
}

func lost1(cause wire.Cause) Lose { return Lose{1, wire.Lost{Cause: cause}} }

func enter(id uint64) Send { return Send{wire.Enter{ID: id, Wants: wants}} }

func attach(epoch uint64) Dial { return Dial{wire.Attach{Lease: 7, Epoch: epoch}} }

var attached = wire.Attached{Lease: 7, TTLSeconds: 12}

// holder has a TTL of 12 s and holds "a" from time 0: Ping is due at 4 s, the work ends at 9.4 s, until is 11.4 s.
func holder(t *testing.T, watchdog time.Duration) script {
	s := script{t, New(Settings{TTL: 12 * second, Grace: 2 * second, Watchdog: watchdog})}
	s.at(0, Tick{}, open)
	s.at(0, attached, Ready{})
	s.at(0, Acquire{Handle: 1, Wants: wants, Watched: true}, enter(1))
	granted := wire.Granted{ID: 1, Token: 5}
	s.at(0, granted, Grant{1, granted})
	return s
}

func TestEachDeadlineIsExactAndHasATick(t *testing.T) {
	s := holder(t, 0)
	for _, deadline := range []struct {
		at      time.Duration
		actions []Action
	}{
		{4 * second, []Action{Send{wire.Ping{ID: 1}}}},
		{6 * second, []Action{Overdue{}}},
		{9400 * time.Millisecond, []Action{lost1(wire.CauseUnconfirmed)}},
	} {
		s.at(deadline.at-1, Tick{})
		if next := s.NextTick(); next != deadline.at {
			t.Fatalf("the next tick is at %v, want %v", next, deadline.at)
		}
		s.at(deadline.at, Tick{}, deadline.actions...)
	}
}

func TestAHolderSleepsUntilItsRenewalUnlessItMoves(t *testing.T) {
	s := holder(t, 0)
	// The deadline of an answer has a tick even if the answer has come.
	s.at(2*second, Tick{})
	if next := s.NextTick(); next != 4*second {
		t.Fatalf("the next tick is at %v, want that of the renewal", next)
	}
	s.Step(2*second, Received{Response: wire.Move{}})
	if sleep := s.NextTick() - 2*second; sleep != maxSleep {
		t.Fatalf("a holder that moves sleeps for %v, want %v", sleep, maxSleep)
	}
}

func TestAnAttachAfterAnErrorWaitsLongerButLeavesTimeForOtherMembers(t *testing.T) {
	for _, c := range []struct {
		endpoints           int
		alsoWaits           bool
		failedAt, givenUpAt time.Duration
	}{
		{3, false, second, 5 * second},
		{3, false, 3900 * time.Millisecond, 7400 * time.Millisecond},
		{5, false, 3 * second, 5400 * time.Millisecond},
		{3, true, second, 3500 * time.Millisecond},
	} {
		s := holder(t, 0)
		s.settings.Endpoints = c.endpoints
		if c.alsoWaits {
			s.at(0, Acquire{Handle: 2, Wants: wants}, enter(2))
		}
		s.at(c.failedAt, doubt, Hangup{}, attach(2))
		s.at(c.givenUpAt-1, Tick{})
		s.at(c.givenUpAt, Tick{}, Overdue{})
		s.at(c.givenUpAt, Found{}, Hangup{Silent: true}, attach(3))
		if wait := s.silentAt() - s.now; wait != 2*second {
			t.Fatalf("an Attach after silence gets %v", wait)
		}
	}
}

func TestAClientWithoutLocksOutwaitsAnOverloadedCluster(t *testing.T) {
	m := New(Settings{TTL: 12 * second, Endpoints: 2})
	var waits []time.Duration
	for now := time.Duration(0); len(waits) < 7; now = max(m.silentAt(), m.retryAt) {
		m.Step(now, Tick{})
		m.Step(now, Found{})
		waits = append(waits, (m.silentAt()-now)/second)
	}
	if want := []time.Duration{2, 2, 4, 4, 8, 8, 8}; !reflect.DeepEqual(waits, want) {
		t.Fatalf("it waits for %d seconds, want %d", waits, want)
	}
}

func TestARenewalThatIsReadTooLateRevivesNothing(t *testing.T) {
	s := holder(t, 0)
	s.at(4*second, Tick{}, Send{wire.Ping{ID: 1}})
	s.at(10*second, wire.Renewed{PingID: 1}, lost1(wire.CauseUnconfirmed), Send{wire.Ping{ID: 2}})
	s.at(10*second, wire.Granted{ID: 1, Token: 5})
	s.at(10*second, Release{1}, Send{wire.Leave{ID: 1}})
}

func TestTheBackoffIsBounded(t *testing.T) {
	s := holder(t, 0)
	s.at(0, doubt, Hangup{}, attach(2))
	now := time.Duration(0)
	for epoch := uint64(3); epoch < 100; epoch++ {
		s.at(now, doubt, Hangup{})
		now += maxBackoff
		if actions := s.Step(now, Found{}); actions[len(actions)-1] != attach(epoch) {
			t.Fatalf("attempt %d: %#v", epoch, actions)
		}
	}
}

func TestADowngradeIsRepeatedUnlessItHasTakenEffect(t *testing.T) {
	s := holder(t, 0)
	s.at(0, Downgrade{1}, relax)
	s.at(0, doubt, Hangup{}, attach(2))
	s.at(0, wire.Granted{ID: 1, Token: 5, Places: []wire.Held{{Name: "a", Limit: 1}}})
	s.at(0, attached, Ready{}, relax)
	s.at(second, doubt, Hangup{}, attach(3))
	relaxed := []wire.Held{{Name: "a", Limit: wire.ReadLimit}}
	s.at(second, wire.Granted{ID: 1, Token: 5, Places: relaxed}, Downgraded{Handle: 1})
	s.at(second, attached, Ready{})
}

func TestAHoldThatComesBackWithAnotherTokenIsLost(t *testing.T) {
	s := holder(t, 0)
	s.at(0, doubt, Hangup{}, attach(2))
	s.at(0, wire.Granted{ID: 1, Token: 6}, lost1(wire.CauseKeyDeleted))
}

func TestAHoldReleasedDuringAnAttachIsLeftAfterIt(t *testing.T) {
	s := holder(t, 0)
	s.at(0, doubt, Hangup{}, attach(2))
	s.at(0, wire.Granted{ID: 1, Token: 5})
	s.at(0, Release{1})
	s.at(0, attached, Ready{}, Send{wire.Leave{ID: 1}})
}

func TestARefusedLeaveIsRepeatedOnANewStream(t *testing.T) {
	s := holder(t, 0)
	s.at(0, Release{1}, Send{wire.Leave{ID: 1}})
	s.at(0, wire.Refused{ID: 1, Command: wire.CommandLeave, Reason: wire.ReasonTooManyRequests}, Hangup{}, attach(2))
	s.at(0, wire.Granted{ID: 1, Token: 5})
	s.at(0, attached, Ready{}, Send{wire.Leave{ID: 1}})
}

func TestStuckWorkLetsItsLeaseExpireAndWaitersContinue(t *testing.T) {
	s := holder(t, 3*second)
	s.at(0, Acquire{Handle: 2, Wants: wants}, enter(2))
	s.at(4*second, Tick{})
	s.at(10*second, Tick{}, lost1(wire.CauseUnconfirmed))
	s.at(12*second, Tick{}, Hangup{}, open)
	s.at(12*second, wire.Attached{Lease: 8, TTLSeconds: 12}, Ready{}, enter(3))
	s.at(16*second, Release{1}, Send{wire.Ping{ID: 1}})
}

func TestLateProgressResumesTheRenewals(t *testing.T) {
	s := holder(t, 3*second)
	s.at(5*second, Tick{})
	s.at(5*second, Progress{1}, Send{wire.Ping{ID: 1}})
}

func TestARejectedAttachFailsWaitersAndIsRepeatedForAHolder(t *testing.T) {
	s := holder(t, 0)
	denied := errors.New("denied")
	s.at(0, Acquire{Handle: 2, Wants: wants}, enter(2))
	s.at(0, doubt, Hangup{}, attach(2))
	s.at(0, Broken{Fault: Rejected, Err: denied}, Hangup{}, Fail{2, denied})
	s.at(10*second, Tick{}, lost1(wire.CauseUnconfirmed), attach(3))
}

func TestCloseRenewsUntilTheWorkHasReturned(t *testing.T) {
	s := holder(t, 0)
	s.at(0, Close{})
	s.at(4*second, Tick{}, Send{wire.Ping{ID: 1}})
	s.at(4*second, Release{1}, Send{wire.Leave{ID: 1}}, Send{wire.Close{}})
	s.at(4*second, doubt, Hangup{}, attach(2))
	s.at(4*second, attached, Ready{}, Send{wire.Close{}})
	s.at(4*second, wire.Closed{}, Hangup{}, Stop{})
	s.at(time.Hour, Tick{})
}

func TestOnlyAHolderBehindAProxyHurriesItsAttempts(t *testing.T) {
	for addresses, want := range map[int]int{1: 15, 3: 4} {
		s := holder(t, 0)
		s.Step(4*second, Tick{})
		s.at(6*second, Tick{}, Overdue{})
		attempts := 0
		for s.Need() == NeedReplace {
			attempts++
			s.Step(s.now+s.HeadStart(attempts, addresses), Tick{})
		}
		if attempts != want {
			t.Errorf("%d attempts at %d addresses, want %d", attempts, addresses, want)
		}
	}
}

func TestAnAttachIsKeptIfAnotherWouldHaveNoTime(t *testing.T) {
	s := holder(t, 0)
	s.Step(4*second, Tick{})
	s.at(6*second, Tick{}, Overdue{})
	s.at(6*second, Found{}, Hangup{Silent: true}, attach(2))
	s.at(9399*time.Millisecond, Tick{})
}

func TestCloseEndsASessionThatIsBeingOpenedAndOpensNoOther(t *testing.T) {
	closing := func() script {
		s := script{t, New(Settings{TTL: 12 * second})}
		s.at(0, Tick{}, open)
		s.at(0, Close{})
		return s
	}
	closing().at(0, attached, Ready{}, Send{wire.Close{}})
	closing().at(0, doubt, Hangup{}, Stop{})
	closing().at(2*second, Tick{}, Hangup{}, Stop{})
}

func TestARestFollowsTheRenewalAndLeavesAThirdOfTheTTL(t *testing.T) {
	for _, c := range []struct {
		spreadMillis      uint32
		grace, attachesAt time.Duration
	}{
		{4000, 2 * second, 4 * second},
		{2000, 2 * second, 2500 * time.Millisecond},
		{4000, 6 * second, 1400 * time.Millisecond},
	} {
		s := holder(t, 0)
		s.settings.Grace = c.grace
		s.at(0, wire.KeepSpare{SpreadMillis: c.spreadMillis})
		s.at(second, doubt, Hangup{})
		s.at(c.attachesAt-1, Tick{})
		s.at(c.attachesAt, Tick{}, attach(2))
	}
}

func TestAStayLeavesATenthOfTheTTLAndNeverShortensTheWait(t *testing.T) {
	for _, c := range []struct{ grace, overdueAt time.Duration }{
		{2 * second, 8200 * time.Millisecond},
		{5 * second, 6 * second},
	} {
		s := holder(t, 0)
		s.settings.Grace = c.grace
		s.at(0, wire.Stay{Needed: true})
		s.at(4*second, Tick{}, Send{wire.Ping{ID: 1}})
		s.at(c.overdueAt-1, Tick{})
		s.at(c.overdueAt, Tick{}, Overdue{})
	}
}
