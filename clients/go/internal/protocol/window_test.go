package protocol

import (
	"slices"
	"testing"

	"holdfast.invalid/holdfast/internal/wire"
)

func TestRequestsBeyondTheWindowWaitAndCanBeWithdrawn(t *testing.T) {
	s := holder(t, 0)
	for n := range uint64(maxUnanswered) {
		s.at(0, Acquire{Handle: Handle(n + 2), Wants: wants}, enter(n+2))
	}
	s.at(0, Acquire{Handle: 1000, Wants: []wire.Want{{Name: "withdrawn"}}})
	s.at(0, Acquire{Handle: 1001, Wants: wants})
	s.at(4*second, Release{1000}, ping(1))
	s.at(4*second, wire.Queued{ID: 2}, enter(maxUnanswered+2))
	s.at(4*second, wire.Queued{ID: 3})
	if touched := s.Touched(); !slices.Equal(touched, []Handle{3}) {
		t.Fatalf("an answer for handle 3 wakes the callers of %v", touched)
	}
}
