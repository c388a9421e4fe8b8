// The timed clients in Go, whose protocol is in benches/report/sides.py.
//
// Build this file together with the files of one client, which benches/report/tools.py lists.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// A step is one operation of one caller.
type step func()

// A work prepares what its callers share, and returns the function that makes each of them.
type work func(size int) func(caller int) step

var (
	ctx       = context.Background()
	endpoints = strings.Split(os.Getenv("ETCDCTL_ENDPOINTS"), ",")
	user      = os.Getenv("ETCDCTL_USER")
	password  = os.Getenv("ETCDCTL_PASSWORD")
	label     = os.Getenv("LABEL")
	own       = fmt.Sprint("w/", os.Getpid(), "/")
	serial    atomic.Int64
	filler    = strings.Repeat("x", 1_000_000)

	// runRound returns the number of operations.
	runRound = repeat
	// roundOver is closed when the time of the current round has passed.
	roundOver <-chan struct{}
	// afterRound runs in each caller after its last step of a round.
	afterRound = func(caller int) {}
	// moreFields returns the optional fields of a response.
	moreFields = func() string { return "" }
	// atEnd runs when the input has ended.
	atEnd = func() {}
)

func main() {
	if len(os.Args) > 1 {
		works["lock"](1)(0)()
		atEnd()
		return
	}
	var steps []step
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var name string
		var callers, size int
		var seconds float64
		must(fmt.Sscan(lines.Text(), &name, &callers, &size, &seconds))
		if steps == nil {
			newStep := works[name](size)
			for caller := 0; caller < callers; caller++ {
				steps = append(steps, newStep(caller))
			}
		}
		began := time.Now()
		count := runRound(steps, time.Duration(seconds*float64(time.Second)))
		fmt.Println(count, time.Since(began).Seconds(), moreFields())
	}
	atEnd()
}

// repeat runs each step at least once, and as often as it can.
func repeat(steps []step, length time.Duration) int64 {
	var count atomic.Int64
	round, stop := context.WithTimeout(ctx, length)
	defer stop()
	roundOver = round.Done()
	each(len(steps), len(steps), func(caller int) {
		for again := true; again; again = round.Err() == nil {
			steps[caller]()
			count.Add(1)
		}
		afterRound(caller)
	})
	return count.Load()
}

// each calls do for all numbers below count, on the given number of goroutines.
func each(count, goroutines int, do func(number int)) {
	var running sync.WaitGroup
	for first := 0; first < goroutines; first++ {
		running.Add(1)
		go func(number int) {
			defer running.Done()
			for ; number < count; number += goroutines {
				do(number)
			}
		}(first)
	}
	running.Wait()
}

// await receives count signals.
func await(signals <-chan struct{}, count int) {
	for ; count > 0; count-- {
		<-signals
	}
}

// same gives all callers one step.
func same(shared step) func(int) step { return func(int) step { return shared } }

func name(caller, names int) string { return fmt.Sprint(own, "n", caller%names) }
func fresh() string                 { return fmt.Sprint(serial.Add(1)) }
func config(keys int) string        { return fmt.Sprint("w/config-", keys, "/") }

func hostAndPort(endpoint string) string { return endpoint[strings.LastIndex(endpoint, "/")+1:] }

// trust returns nil for a cluster without TLS.
func trust() *tls.Config {
	file := os.Getenv("ETCDCTL_CACERT")
	if file == "" {
		return nil
	}
	pool := x509.NewCertPool()
	require(pool.AppendCertsFromPEM(must(os.ReadFile(file))), "no certificate in ", file)
	return &tls.Config{RootCAs: pool, ServerName: "127.0.0.1"}
}

func require(holds bool, problem ...any) {
	if !holds {
		log.Fatal(problem...)
	}
}

func check(err error) { require(err == nil, err) }

func must[T any](value T, err error) T {
	check(err)
	return value
}
