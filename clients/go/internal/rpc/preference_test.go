package rpc

import (
	"net/netip"
	"net/url"
	"slices"
	"testing"
)

func TestOneAddressIsPreferredAndInTheFamilyOfTheFirstStream(t *testing.T) {
	var addresses []netip.AddrPort
	for _, text := range []string{"[::1]:1", "127.0.0.1:1", "127.0.0.2:1", "127.0.0.3:1"} {
		addresses = append(addresses, netip.MustParseAddrPort(text))
	}
	cluster := &Cluster{members: []*url.URL{{Host: "members"}}, resolved: map[string][]netip.AddrPort{"members": addresses}}
	for _, at := range []int{2, 0, 1, 3} {
		if isAway := cluster.IsAway(&Line{conn: &conn{address: addresses[at]}}); isAway != (at != 1) {
			t.Errorf("at %v, IsAway is %v", addresses[at], isAway)
		}
	}
}

func TestLookupsBackOffUntilTheAnswerChanges(t *testing.T) {
	var pace lookupPace
	var seconds []int
	known := []netip.AddrPort{netip.MustParseAddrPort("127.0.0.1:1")}
	for at := 15; at <= 900; at += 15 {
		if at == 810 {
			known = []netip.AddrPort{netip.MustParseAddrPort("127.0.0.2:1")}
		}
		if pace.isDue(known) {
			seconds = append(seconds, at)
		}
	}
	if want := []int{15, 45, 105, 225, 465, 765, 810, 840, 900}; !slices.Equal(seconds, want) {
		t.Errorf("the lookups are at %v, want %v", seconds, want)
	}
}
