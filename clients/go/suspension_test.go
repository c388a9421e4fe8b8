//go:build conformance

package holdfast

import (
	"context"
	"testing"
	"time"

	"holdfast.invalid/holdfast/internal/defect"
)

func TestTheContextHasEndedRightAfterASuspension(t *testing.T) {
	is(t, startMember(t, nil).connect(t, patient).Lock("a").Do(t.Context(), func(ctx context.Context, _ *Held) error {
		is(t, ctx.Err(), nil)
		defect.Jump(2 * time.Minute)
		is(t, ctx.Err(), context.Canceled)
		return nil
	}), ErrLost)
}

func TestAlarmsRingAfterASuspension(t *testing.T) {
	rung := make(chan bool, 1)
	awaitRing := func() {
		select {
		case <-rung:
		case <-time.After(time.Minute):
			t.Fatal("the alarm has not rung")
		}
	}
	a := startAlarm(func() { offer(rung, true) })
	defer a.stop()
	awaitRing()
	for range 3 {
		a.set(libraryTime() + time.Hour)
		defect.Jump(time.Hour)
		awaitRing()
	}
}
