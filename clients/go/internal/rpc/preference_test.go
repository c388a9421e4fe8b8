package rpc

import (
	"net/netip"
	"net/url"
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
