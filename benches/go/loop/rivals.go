// The loop that takes locks on every system of `benches/report rivals`, with a lean client or with a library.
//
// Two checks guard against a client that is fast because it is wrong: holders of one name must not overlap, and the
// server's own count of grants must equal the cycles of a lean client.
package main

import (
	"fmt"
	"os"
	"runtime"
	"sync/atomic"
	"time"
)

// No lease of a lean client ends during a measurement, so it renews nothing.
const leaseSeconds = 600

// A rival is one client with a connection of its own.
type rival interface {
	lock()
	unlock()
}

type (
	// grants returns the server's count for all names of this process.
	counter interface{ grants(names int) int }
	// flush sends and awaits a release that was left for the next request.
	flusher interface{ flush() }
	// end closes the session, which would otherwise expire during another measurement.
	ender interface{ end() }
)

// An opener connects a client to the member at `address`.
type opener func(address string, name int, isShared bool) rival

// It keeps the names of this process apart from earlier ones.
var run = fmt.Sprint("r", os.Getpid())

func lockName(name int) string { return fmt.Sprint(own, "n", name) }

// A contest is the state of one name.
type contest struct {
	holders atomic.Int64
	// It is closed at the next grant. Only the holder uses this field.
	taken chan struct{}
}

// contend makes the work of a system. Its size is the number of names, or 0 if all callers wait for one.
// Without a queue, a waiter that has released awaits another's grant, so that every cycle is a hand-over.
func contend(open opener, hasQueue bool) work {
	return func(names int) func(int) step {
		// The members need the other cores.
		runtime.GOMAXPROCS(1)
		isShared, contests := names == 0, make([]contest, max(names, 1))
		var clients []rival
		var cycles atomic.Int64
		afterRound = func(caller int) {
			if client, ok := clients[caller].(flusher); ok {
				client.flush()
			}
		}
		atEnd = func() { finish(clients, len(contests), cycles.Load()) }
		granted := paceIfAsked()
		return func(caller int) step {
			client := open(endpoints[caller%len(endpoints)], caller%len(contests), isShared)
			name := &contests[caller%len(contests)]
			clients, name.taken = append(clients, client), make(chan struct{})
			return func() {
				client.lock()
				granted(caller)
				require(name.holders.Add(1) == 1, "two holders")
				// The first holders stay long enough for an overlap to show. That is during the warm-up.
				if cycles.Add(1) <= 10 && isShared {
					time.Sleep(time.Millisecond)
				}
				close(name.taken)
				next := make(chan struct{})
				name.taken = next
				name.holders.Add(-1)
				client.unlock()
				if isShared && !hasQueue {
					select {
					case <-next:
					case <-roundOver:
					}
				}
			}
		}
	}
}

func finish(clients []rival, names int, cycles int64) {
	if first, ok := clients[0].(counter); ok {
		counted := int64(first.grants(names))
		require(counted == cycles, cycles, " cycles, but the server has counted ", counted)
	}
	each(len(clients), len(clients), func(caller int) {
		if client, ok := clients[caller].(ender); ok {
			client.end()
		}
	})
}
