// A test that starts a real member, and takes the lock away from the work.
package export

import (
	"context"
	"errors"
	"testing"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/holdfasttest"
)

func TestTheExportStopsAfterALoss(t *testing.T) {
	member := holdfasttest.StartIsolated(t)
	hf := member.Connect(holdfast.Config{})
	err := hf.Lock("export").Do(t.Context(), func(ctx context.Context, _ *holdfast.Held) error {
		member.TakeAway("export")
		<-ctx.Done()
		return nil
	})
	if !errors.Is(err, holdfast.ErrLost) {
		t.Fatal(err)
	}
}
