package clock

import (
	"testing"
	"time"
)

func TestTheEstimateCountsSuspensionAndNeverGoesBack(t *testing.T) {
	var e estimate
	for _, reading := range []struct {
		what                  string
		monotonic, wall, want time.Duration
	}{
		{"normal", 1000, 1000, 1000},
		{"slewed", 2000, 2001, 2000},
		{"suspended for a minute", 3000, 63001, 63000},
		{"set back", 4000, 0, 64000},
		{"suspended again", 5000, 2000, 66000},
	} {
		const ms = time.Millisecond
		if got := e.read(reading.monotonic*ms, reading.wall*ms); got != reading.want*ms {
			t.Errorf("%s: got %v, want %v", reading.what, got, reading.want*ms)
		}
	}
}

func TestBothClocksAdvanceWithTheTime(t *testing.T) {
	for _, read := range []func() time.Duration{Now, estimated} {
		before := read()
		time.Sleep(20 * time.Millisecond)
		if passed := read() - before; passed < 19*time.Millisecond || passed > time.Minute {
			t.Errorf("20 ms were measured as %v", passed)
		}
	}
}
