package rpc

import (
	"net/netip"
	"net/url"
	"strings"
)

// An answer is what one address has said about its cluster, whose name is ID-INCARNATION, or only ID before release
// 0.4.0. Silence has neither a cluster nor a failure.
type answer struct {
	cluster string
	failure *Error
}

// A census has the answers of all addresses of all endpoints.
type census map[*url.URL]map[netip.AddrPort]answer

func sameCluster(one, other string) bool {
	return one == other || strings.HasPrefix(one, other+"-") || strings.HasPrefix(other, one+"-")
}

// replaced reports whether most endpoints answer as the cluster next, and no address as the former one.
func (c census) replaced(former, next string) bool {
	votes := 0
	for _, answers := range c {
		// Most addresses of one family decide, because members often listen on only one.
		lead := map[bool]int{}
		for address, it := range answers {
			switch {
			case sameCluster(it.cluster, former):
				return false
			case sameCluster(it.cluster, next):
				lead[address.Addr().Is4()]++
			default:
				lead[address.Addr().Is4()]--
			}
		}
		if lead[true] > 0 || lead[false] > 0 {
			votes++
		}
	}
	return 2*votes > len(c)
}
