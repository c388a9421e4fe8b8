// A generator of the fleet benchmark, whose protocol is in benches/report/crowd.py.
//
// Build this file together with either holdfast.go or etcd.go.
package main

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"strings"
	"time"
)

const (
	// A supervisor would wait about so long before it starts a failed process again.
	retryPause = time.Second
	tick       = 100 * time.Millisecond
)

// A client has a session and connections of its own.
type client interface {
	// hold waits for a lock. The result waits for its loss, and returns the cause.
	hold(name string) (awaitLoss func() error, err error)
	// cycle takes a lock and releases it.
	cycle(name string, wait time.Duration) error
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: fleet TTL INTERVAL")
	}
	ttl, interval := seconds(os.Args[1]), seconds(os.Args[2])
	go reportLateness()
	fmt.Println("ready")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		go run(words[0], strings.Split(words[2], ","), ttl, seconds(words[1]), interval)
	}
}

func run(name string, endpoints []string, ttl, delay, interval time.Duration) {
	c := retry(func() (client, error) { return connect(endpoints, ttl) })
	if interval > 0 {
		time.AfterFunc(delay, func() { takeFurtherLocks(c, name+"-further", interval) })
	}
	for {
		awaitLoss := retry(func() (func() error, error) { return c.hold(name) })
		fmt.Println("held")
		fmt.Printf("lost %q\n", awaitLoss())
	}
}

func takeFurtherLocks(c client, name string, interval time.Duration) {
	for due := time.Tick(interval); ; <-due {
		began := time.Now()
		if err := c.cycle(name, interval); err != nil {
			fmt.Printf("failed %q\n", err)
		} else {
			fmt.Println("further", time.Since(began).Seconds())
		}
	}
}

func retry[T any](attempt func() (T, error)) T {
	for {
		result, err := attempt()
		if err == nil {
			return result
		}
		fmt.Printf("failed %q\n", err)
		time.Sleep(retryPause)
	}
}

func reportLateness() {
	for {
		began := time.Now()
		time.Sleep(tick)
		fmt.Println("late", (time.Since(began) - tick).Seconds())
	}
}

func seconds(text string) time.Duration {
	duration, err := time.ParseDuration(text + "s")
	if err != nil {
		log.Fatal(err)
	}
	return duration
}
