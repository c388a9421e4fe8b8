// Measures lock cycles per second for benches/report. It is built with one of the two files beside it.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// A cycle takes a lock and releases it.
type cycle func(ctx context.Context) error

// The arguments are the endpoints and the seconds for each measurement. The output is the end of a table's row.
func main() {
	endpoints, seconds := strings.Split(os.Args[1], ","), must(strconv.Atoi(os.Args[2]))
	for _, load := range []struct{ goroutines, names int }{{1, 1}, {64, 64}, {64, 1}} {
		newCycle, disconnect := connect(endpoints)
		var cycles []cycle
		for i := 0; i < load.goroutines; i++ {
			cycles = append(cycles, newCycle(fmt.Sprint("bench/", i%load.names)))
		}
		fmt.Printf(" %.0f |", rate(cycles, time.Duration(seconds)*time.Second))
		disconnect()
	}
	fmt.Println()
}

func rate(cycles []cycle, length time.Duration) float64 {
	var count atomic.Int64
	var running sync.WaitGroup
	start := time.Now()
	for _, next := range cycles {
		running.Add(1)
		go func(next cycle) {
			defer running.Done()
			for time.Since(start) < length {
				check(next(context.Background()))
				count.Add(1)
			}
		}(next)
	}
	running.Wait()
	return float64(count.Load()) / time.Since(start).Seconds()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
