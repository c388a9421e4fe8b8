package rpc

import (
	"net/netip"
	"net/url"
)

// An answer is what one address has said about its cluster, whose name is ID-INCARNATION. Silence has neither a
// cluster nor a failure.
type answer struct {
	cluster string
	failure *Error
}

// answers has those of all addresses of all endpoints.
type answers map[*url.URL]map[netip.AddrPort]answer

// hasMajority reports whether most endpoints answer as the other cluster. The addresses atHome have lately reached the
// client's own cluster, so they count against it.
func (a answers) hasMajority(other string, atHome map[netip.AddrPort]bool) bool {
	votes := 0
	for _, endpoint := range a {
		// Most addresses of one family decide, because members often listen on only one.
		lead, foreign, own := map[bool]int{}, 0, 0
		for address, it := range endpoint {
			vote := -1
			if atHome[address] {
				own++
			} else if it.cluster == other {
				foreign++
				vote = 1
			}
			lead[address.Addr().Is4()] += vote
		}
		if foreign > own && (lead[true] > 0 || lead[false] > 0) {
			votes++
		}
	}
	return 2*votes > len(a)
}
