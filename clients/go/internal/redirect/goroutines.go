package redirect

import (
	"regexp"
	"runtime"
	"strings"
)

// Package testing runs clean-ups in reverse order, and has no hook after the last one. So only the stack of a test's
// goroutine shows whether they still run. tests/clients/test_fixtures.py fails if a release of Go changes these texts.
const cleanUpFrame = "\ntesting.(*common).runCleanup("

var (
	header     = regexp.MustCompile(`^goroutine (\d+) `)
	parentTest = regexp.MustCompile(`\ncreated by testing\.\(\*T\)\.Run in goroutine (\d+)\n`)
)

// goroutines has stack traces by the numbers of their goroutines, which are never used again.
type goroutines map[string]string

func allGoroutines() goroutines {
	all := goroutines{}
	for trace := range strings.SplitSeq(stackTraces(true), "\n\n") {
		all[submatch(header, trace)] = trace
	}
	delete(all, "")
	return all
}

func currentGoroutine() string { return submatch(header, stackTraces(false)) }

// lineage returns the goroutine of a test, and those of the tests that enclose it. It omits the root above all tests,
// which lasts as long as the process.
func (g goroutines) lineage(test string) []string {
	lineage := []string{test}
	for {
		test = submatch(parentTest, g[test])
		if !parentTest.MatchString(g[test]) {
			return lineage
		}
		lineage = append(lineage, test)
	}
}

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

func submatch(pattern *regexp.Regexp, text string) string {
	if match := pattern.FindStringSubmatch(text); match != nil {
		return match[1]
	}
	return ""
}
