package holdfast

import (
	"math"
	"testing"
	"time"
)

func TestTheDefaultWaitCoversAllAttempts(t *testing.T) {
	for attempts, want := range map[uint32]time.Duration{3: 3*time.Hour + 7*time.Minute, math.MaxUint32: forever} {
		if got := defaultWait(attempts, time.Minute); got != want {
			t.Errorf("%d attempts: got %v, want %v", attempts, got, want)
		}
	}
}
