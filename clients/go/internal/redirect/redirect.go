// Package redirect keeps the clients of a process away from other clusters while an isolated test member runs.
package redirect

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
)

var (
	mu sync.Mutex
	// members has the HOST:PORT of each running test member, and whether clients are redirected to it.
	members = map[string]bool{}
	// outsiders has the endpoints of each open client of another cluster.
	outsiders = map[any][]string{}
)

// AddMember registers a test member. One that redirects is refused while a client of another cluster is open.
func AddMember(endpoint string, redirects bool) error {
	mu.Lock()
	defer mu.Unlock()
	if redirects {
		for _, endpoints := range outsiders {
			return fmt.Errorf("a client of %s is open, so the test could reach that cluster", strings.Join(endpoints, ","))
		}
	}
	members[address(endpoint)] = redirects
	return nil
}

// RemoveMember undoes AddMember.
func RemoveMember(endpoint string) {
	mu.Lock()
	defer mu.Unlock()
	delete(members, address(endpoint))
}

// Admit returns the endpoints that a client must use instead of these. The client counts as open until Forget.
func Admit(client any, endpoints []string) ([]string, error) {
	mu.Lock()
	defer mu.Unlock()
	if !slices.ContainsFunc(endpoints, isOutside) {
		return endpoints, nil
	}
	var targets []string
	for member, redirects := range members {
		if redirects {
			targets = append(targets, "http://"+member)
		}
	}
	switch len(targets) {
	case 0:
		outsiders[client] = endpoints
		return endpoints, nil
	case 1:
		return targets, nil
	}
	return nil, errors.New("several test members are running: give this client the Endpoint of one")
}

// Forget notes that a client is closed.
func Forget(client any) {
	mu.Lock()
	defer mu.Unlock()
	delete(outsiders, client)
}

func isOutside(endpoint string) bool {
	_, isMember := members[address(endpoint)]
	return !isMember
}

func address(endpoint string) string { return strings.TrimPrefix(endpoint, "http://") }
