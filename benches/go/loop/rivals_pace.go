// A fixed rate: $RATE locks become due each second, whether or not earlier ones were granted.
//
// A latency counts from when its lock was due, so a stall shows in all locks that it delays. A round ends when all its
// locks have been granted and released.
package main

import (
	"encoding/binary"
	"fmt"
	"os"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"
	"unsafe"
)

const clockMonotonic = 1

// paceIfAsked returns the function that a caller must call at each grant.
func paceIfAsked() (granted func(caller int)) {
	if os.Getenv("RATE") == "" {
		return func(int) {}
	}
	interval := time.Second / time.Duration(must(strconv.Atoi(os.Getenv("RATE"))))
	var dueAt []time.Time
	var latencies []time.Duration
	var mutex sync.Mutex
	runRound = func(steps []step, length time.Duration) int64 {
		dueAt, latencies = make([]time.Time, len(steps)), nil
		due := make(chan time.Time, length/interval+1)
		go schedule(due, interval)
		each(len(steps), len(steps), func(caller int) {
			for dueAt[caller] = range due {
				steps[caller]()
				afterRound(caller)
			}
		})
		return int64(len(latencies))
	}
	moreFields = func() string {
		slices.Sort(latencies)
		return fmt.Sprint("p99=", latencies[len(latencies)*99/100].Seconds())
	}
	return func(caller int) {
		mutex.Lock()
		defer mutex.Unlock()
		latencies = append(latencies, time.Since(dueAt[caller]))
	}
}

// schedule sends as many times as the channel can hold, each when it has come, and closes the channel.
// It uses a timer of the kernel, because Go's are up to a millisecond late.
func schedule(due chan<- time.Time, interval time.Duration) {
	descriptor, _, failure := syscall.Syscall(syscall.SYS_TIMERFD_CREATE, clockMonotonic, syscall.O_NONBLOCK, 0)
	require(failure == 0, failure)
	timer := os.NewFile(descriptor, "timer")
	defer timer.Close()
	period, last := syscall.NsecToTimespec(interval.Nanoseconds()), time.Now()
	periodAndFirst := [2]syscall.Timespec{period, period}
	_, _, failure = syscall.Syscall6(syscall.SYS_TIMERFD_SETTIME, descriptor, 0, uintptr(unsafe.Pointer(&periodAndFirst)), 0, 0, 0)
	require(failure == 0, failure)
	var expired uint64
	for left := cap(due); left > 0; left, expired = left-1, expired-1 {
		if expired == 0 {
			check(binary.Read(timer, binary.NativeEndian, &expired))
		}
		last = last.Add(interval)
		due <- last
	}
	close(due)
}
