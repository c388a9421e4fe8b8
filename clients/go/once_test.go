package holdfast

import (
	"math"
	"testing"
	"time"
)

func TestTheDefaultWaitCoversAllAttempts(t *testing.T) {
	once := new(Client).Once("a", "1")
	for want, once := range map[time.Duration]Once{
		3*time.Hour + 7*time.Minute:  once,
		3*time.Hour + 10*time.Minute: once.Attempts(9).UnlimitedAttempts().RetryPause(time.Minute),
		forever:                      once.Attempts(math.MaxInt32),
	} {
		if got := once.defaultWait(time.Minute); got != want {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}
