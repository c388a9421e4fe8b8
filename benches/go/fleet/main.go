// A generator of the fleet benchmark, whose protocol is in benches/report/crowd.py.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"log/slog"
	"os"
	"strings"
	"time"

	"holdfast.invalid/holdfast"
)

const (
	// A supervisor would wait about so long before it starts a failed process again.
	retryPause = time.Second
	tick       = 100 * time.Millisecond
)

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
	ctx, config := context.Background(), holdfast.FromEnv()
	config.Endpoints, config.TTL, config.Logger = endpoints, ttl, slog.New(slog.DiscardHandler)
	hf := retry(func() (*holdfast.Client, error) { return holdfast.Connect(ctx, config) })
	if interval > 0 {
		time.AfterFunc(delay, func() { takeFurtherLocks(hf.Lock(name+"-further").Wait(interval), interval) })
	}
	for {
		held := retry(func() (*holdfast.Held, error) { return hf.Lock(name).Acquire(ctx) })
		fmt.Println("held")
		<-held.Context().Done()
		fmt.Printf("lost %q\n", held.Release())
	}
}

func takeFurtherLocks(lock holdfast.Lock, interval time.Duration) {
	for due := time.Tick(interval); ; <-due {
		began := time.Now()
		if err := lock.Do(context.Background(), func(context.Context, *holdfast.Held) error { return nil }); err != nil {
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
