package rpc

import (
	"net/netip"
	"testing"
	"time"
)

func TestEachStallDoublesTheAvoidanceUntilTenMinutesPassWithoutOne(t *testing.T) {
	var now time.Duration
	address := netip.MustParseAddrPort("127.0.0.1:1")
	c := &Cluster{options: Options{Now: func() time.Duration { return now }}, stalls: map[netip.AddrPort]avoidance{}}
	for _, seconds := range []time.Duration{30, 60, 120, 240, 480, 600, 30} {
		c.noteStall(address, now)
		c.noteStall(address, now-time.Second)
		if now += seconds*time.Second - 1; !c.avoids(address) {
			t.Fatalf("it is avoided for less than %d s", seconds)
		}
		if now++; c.avoids(address) {
			t.Fatalf("it is avoided for more than %d s", seconds)
		}
	}
}
