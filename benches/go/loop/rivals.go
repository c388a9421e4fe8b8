// Locks on other systems, each over its wire protocol and with the fewest requests that are correct. Their usual
// libraries send more.
//
// Two checks guard against a client that is fast because it is wrong: holders of one name must not overlap, and the
// server's own count of grants must equal the cycles.
package main

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"os"
	"runtime"
	"sync/atomic"
	"time"
)

// A rival is one client with a connection of its own.
type rival interface {
	lock()
	unlock()
	// grants returns the server's count for all names of this process.
	grants(names int) int
}

var (
	bigEndian = binary.BigEndian
	// It keeps the names of this process apart from earlier ones.
	run = fmt.Sprint("r", os.Getpid())
)

type link struct {
	net.Conn
	in *bufio.Reader
}

func dial(address string) link {
	connection := must(net.Dial("tcp", address))
	return link{connection, bufio.NewReader(connection)}
}

func (l link) take(count int) []byte {
	bytes := make([]byte, count)
	must(io.ReadFull(l.in, bytes))
	return bytes
}

// A contest is the state of one name.
type contest struct {
	holders atomic.Int64
	// It is closed at the next grant. Only the holder uses this field.
	taken chan struct{}
}

// contend makes the work of a system. Its size is the number of names, or 0 if all callers wait for one.
// Without a queue, a waiter that has released awaits another's grant, so that every cycle is a hand-over.
func contend(open func(name int, isShared bool) rival, hasQueue bool) work {
	return func(names int) func(int) step {
		runtime.GOMAXPROCS(1) // As `holdfast bench`.
		isShared, contests := names == 0, make([]contest, max(names, 1))
		var clients []rival
		var cycles atomic.Int64
		afterRound = func(caller int) {
			if client, ok := clients[caller].(*zookeeper); ok {
				client.flush()
			}
		}
		atEnd = func() {
			counted := int64(clients[0].grants(len(contests)))
			require(counted == cycles.Load(), cycles.Load(), " cycles, but the server has counted ", counted)
			for _, client := range clients {
				if client, ok := client.(*zookeeper); ok {
					client.end()
				}
			}
		}
		return func(caller int) step {
			client, name := open(caller%len(contests), isShared), &contests[caller%len(contests)]
			clients, name.taken = append(clients, client), make(chan struct{})
			return func() {
				client.lock()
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

var works = map[string]work{
	"zookeeper":       contend(func(name int, _ bool) rival { return openZookeeper(name, false) }, true),
	"zookeeper-ahead": contend(func(name int, _ bool) rival { return openZookeeper(name, true) }, true),
	"consul":          contend(openConsul, false),
	"nats":            contend(openNats, false),
	"row":             contend(openRow, false),
	"advisory":        contend(openAdvisory, true),
}
