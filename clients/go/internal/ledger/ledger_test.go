package ledger

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"
)

// These are the orders of answers that a real cluster rarely gives.

var now = time.UnixMilli(5)

func start(attempt int) string {
	return fmt.Sprintf(`{"state":"started","attempt":%d,"owner":"me","token":7,"started_ms":5}`, attempt)
}

func equal(t *testing.T, got, want any) {
	t.Helper()
	if got != want {
		t.Fatalf("got %#v, want %#v", got, want)
	}
}

func starting(t *testing.T, retention time.Duration) *Ledger {
	l := New(Terms{Key: "a.once/1", Owner: "me", Attempts: 3, Retention: retention, TTL: 10 * time.Second}, 7)
	equal(t, l.Found("", 0, now), nil)
	return l
}

func TestAStartThatMeetsAnotherRecordIsDecidedAnew(t *testing.T) {
	for _, test := range []struct {
		found   string
		next    Step
		started bool
		err     error
	}{
		{found: start(1), started: true},
		{found: `{"state":"started","attempt":1}`, next: Write{start(2), 9, 0}},
		{found: `{"state":"succeeded","attempt":1}`},
		{found: `{"state":"failed","attempt":3}`, next: Read{}, err: ErrExhausted},
	} {
		l := starting(t, 0)
		l.Conflict()
		equal(t, l.Next(), Read{})
		equal(t, errors.Is(l.Found(test.found, 9, now), test.err), true)
		equal(t, l.Next(), test.next)
		equal(t, l.HasStarted, test.started)
	}
}

func TestALeaseThatEndsBeforeItsWriteIsReplaced(t *testing.T) {
	l := starting(t, time.Minute)
	for _, lease := range []int64{1, 2} {
		equal(t, l.Next(), Grant{80 * time.Second})
		l.Granted(lease)
		equal(t, l.Next(), Write{start(1), 0, lease})
		l.LeaseEnded()
	}
}

func TestADetailIsCutBetweenCharacters(t *testing.T) {
	l := starting(t, 0)
	l.Written(9)
	l.Finish("e"+strings.Repeat("é", 300), now)
	equal(t, l.Record.Detail, "e"+strings.Repeat("é", 127))
}

func TestAStartWithoutWorkCostsItsCallerNoAttempt(t *testing.T) {
	l := New(Terms{Owner: "me", Attempts: 1, Unused: []int64{6}}, 7)
	equal(t, errors.Is(l.Found(`{"state":"started","attempt":1,"token":5}`, 9, now), ErrExhausted), true)
	equal(t, l.Found(`{"state":"started","attempt":1,"token":6}`, 9, now), nil)
	equal(t, l.Next(), Write{start(1), 9, 0})
}

func TestOnlyItsOwnStartIsTakenBack(t *testing.T) {
	const earlier = `{"state": "failed", "attempt": 1, "unknown": true}`
	l := starting(t, time.Minute)
	l.Granted(4)
	l.Conflict()
	equal(t, l.Found(earlier, 9, now), nil)
	write, isOwn := l.Undo(start(2), 10)
	equal(t, write, Write{earlier, 10, 4})
	equal(t, isOwn, true)
	_, isOwn = l.Undo(earlier, 9)
	equal(t, isOwn, false)
}
