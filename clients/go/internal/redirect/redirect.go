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
	// ended has the isolated tests whose member has ended or has not started. Their other clean-ups may still run.
	ended []endedTest
)

type endedTest struct {
	// member is the HOST:PORT of its member. A client that names it meets an outage.
	member string
	// goroutine runs the test.
	goroutine string
}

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

// GuardCleanUps refuses clients of other clusters during the remaining clean-ups of the calling test. A clean-up of
// that test must call it, with the endpoint of its member if it has one.
func GuardCleanUps(endpoint string) {
	test := endedTest{address(endpoint), currentGoroutine()}
	mu.Lock()
	defer mu.Unlock()
	ended = append(ended, test)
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
		if guarded := guardedMembers(); len(guarded) > 0 {
			if slices.ContainsFunc(endpoints, func(it string) bool { return isOutside(it) && !guarded[address(it)] }) {
				return nil, errors.New("the member of an isolated test is not running, and a clean-up must not reach " +
					"another cluster: call StartIsolated before the clean-up is registered")
			}
			return endpoints, nil
		}
		outsiders[client] = endpoints
		return endpoints, nil
	case 1:
		return targets, nil
	}
	return nil, errors.New("several test members are running: pass this client the Endpoint of one")
}

// Forget notes that a client is closed.
func Forget(client any) {
	mu.Lock()
	defer mu.Unlock()
	delete(outsiders, client)
}

// guardedMembers returns the members of the ended tests whose clean-ups run now. It forgets the tests that are over.
func guardedMembers() map[string]bool {
	if len(ended) == 0 {
		return nil
	}
	running, guarded := allGoroutines(), map[string]bool{}
	ended = slices.DeleteFunc(ended, func(test endedTest) bool {
		return !running.exists(test.goroutine)
	})
	for _, test := range ended {
		if running.isInCleanUp(test.goroutine) {
			guarded[test.member] = true
		}
	}
	return guarded
}

func isOutside(endpoint string) bool {
	_, isMember := members[address(endpoint)]
	return !isMember
}

func address(endpoint string) string { return strings.TrimPrefix(endpoint, "http://") }
