package redirect

import (
	"regexp"
	"runtime"
	"strings"
)

// Package testing runs clean-ups in reverse order, and has no hook after the last one. So only the stack of a test's
// goroutine shows whether they still run. tests/clients/test_fixtures.py fails if a release of Go changes these texts.
const cleanUpFrame = "\ntesting.(*common).runCleanup("

var header = regexp.MustCompile(`^goroutine (\d+) `)

// goroutines has stack traces by the numbers of their goroutines, which are never used again.
type goroutines map[string]string

func allGoroutines() goroutines {
	all := goroutines{}
	for trace := range strings.SplitSeq(stackTraces(true), "\n\n") {
		all[numberOf(trace)] = trace
	}
	delete(all, "")
	return all
}

func currentGoroutine() string { return numberOf(stackTraces(false)) }

func (g goroutines) exists(id string) bool { return g[id] != "" }

func (g goroutines) isInCleanUp(id string) bool { return strings.Contains(g[id], cleanUpFrame) }

func stackTraces(all bool) string {
	for size := 1 << 16; ; size *= 2 {
		buffer := make([]byte, size)
		if length := runtime.Stack(buffer, all); length < size {
			return string(buffer[:length])
		}
	}
}

func numberOf(trace string) string {
	if match := header.FindStringSubmatch(trace); match != nil {
		return match[1]
	}
	return ""
}
