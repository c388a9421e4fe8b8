package rpc

import (
	"net/netip"
	"net/url"
	"slices"
	"testing"
)

func TestAttemptsAtOneNameDoNotShareAnAddress(t *testing.T) {
	var addresses []netip.AddrPort
	for _, text := range []string{"127.0.0.1:1", "127.0.0.2:1", "[::1]:1", "127.0.0.3:1"} {
		addresses = append(addresses, netip.MustParseAddrPort(text))
	}
	cluster := &Cluster{
		members:  []*url.URL{{Host: "members"}},
		resolved: map[string][]netip.AddrPort{"members": addresses},
		busy:     map[*Line][]netip.AddrPort{},
	}
	occupies := func(line *Line, want ...netip.AddrPort) {
		t.Helper()
		if got := cluster.occupy(line, addresses); !slices.Equal(got, want) {
			t.Fatalf("the attempt dials %v, want %v", got, want)
		}
	}
	hung, refused := new(Line), new(Line)
	occupies(hung, addresses[0], addresses[2])
	occupies(refused, addresses[1])
	occupies(new(Line), addresses[3])
	cluster.vacate(refused)
	occupies(new(Line), addresses[1])
}
