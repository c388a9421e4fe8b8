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
