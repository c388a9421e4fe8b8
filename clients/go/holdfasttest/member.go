// Package holdfasttest starts a real, temporary member for the tests of your program.
//
//	member := holdfasttest.StartIsolated(t)
//	hf := member.Connect(holdfast.Config{})
package holdfasttest

import (
	"bufio"
	"cmp"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"
	"testing"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/internal/redirect"
)

const cure = "put the binary holdfast on the path, or name it in HOLDFAST_BIN"

// A Member is a cluster of one. It has no files, and ends with its test, or with this process at the latest.
// If a method fails, so does the test.
type Member struct {
	// Endpoint is its URL.
	Endpoint string

	t        testing.TB
	mu       sync.Mutex
	commands io.Writer
	answers  *bufio.Scanner
}

// Start runs the program in HOLDFAST_BIN, or else holdfast on the path.
func Start(t testing.TB) *Member {
	t.Helper()
	return start(t, false)
}

// StartIsolated is [Start] for a test that must not reach a real cluster.
//
// Until the test ends, no client of this process reaches another cluster. A new client connects to this member,
// whatever its endpoints, unless they name a Member. While several such members run, they must name one. If a client of
// another cluster is open already, the test fails here.
//
// Clean-ups that this test has registered earlier run after the member has ended or failed to start. A client that they
// create is refused with [holdfast.ErrInvalid], unless another such member runs. An enclosing test is not guarded.
func StartIsolated(t testing.TB) *Member {
	t.Helper()
	return start(t, true)
}

func start(t testing.TB, redirects bool) *Member {
	t.Helper()
	m := &Member{t: t}
	// This is first, because earlier clean-ups also run if the member does not start.
	t.Cleanup(func() {
		if redirects {
			redirect.GuardCleanUps(m.Endpoint)
		}
		redirect.RemoveMember(m.Endpoint)
	})
	process := exec.Command(cmp.Or(os.Getenv("HOLDFAST_BIN"), "holdfast"), "test-member")
	process.Stderr = os.Stderr
	commands, inErr := process.StdinPipe()
	answers, outErr := process.StdoutPipe()
	if err := cmp.Or(inErr, outErr, process.Start()); err != nil {
		t.Fatalf("holdfasttest: %v: %s", err, cure)
	}
	t.Cleanup(func() {
		if err := cmp.Or(commands.Close(), process.Wait()); err != nil {
			t.Errorf("holdfasttest: the member has failed: %v", err)
		}
	})
	m.commands, m.answers = commands, bufio.NewScanner(answers)
	if !m.answers.Scan() {
		t.Fatalf("holdfasttest: %s has not started a member: %s", process.Path, cure)
	}
	m.Endpoint = m.answers.Text()
	if err := redirect.AddMember(m.Endpoint, redirects); err != nil {
		t.Fatalf("holdfasttest: %v: close that client, and connect after StartIsolated", err)
	}
	return m
}

// Connect returns a client of this member, which is closed when the test ends.
func (m *Member) Connect(config holdfast.Config) *holdfast.Client {
	m.t.Helper()
	config.Endpoints = []string{m.Endpoint}
	hf, err := holdfast.Connect(m.t.Context(), config)
	if err != nil {
		m.t.Fatal(err)
	}
	m.t.Cleanup(func() {
		m.Resume()
		if err := hf.CloseAfter(0); err != nil {
			m.t.Error(err)
		}
	})
	return hf
}

// TakeAway takes a lock from its holders, as an operator can.
func (m *Member) TakeAway(name string) { m.t.Helper(); m.command(fmt.Sprintf("take %x", name)) }

// Interrupt closes all connections, and each new one until [Member.Resume]. Leases continue to expire.
func (m *Member) Interrupt() { m.t.Helper(); m.command("interrupt") }

// Resume ends an interruption.
func (m *Member) Resume() { m.t.Helper(); m.command("resume") }

func (m *Member) command(line string) {
	m.t.Helper()
	m.mu.Lock()
	defer m.mu.Unlock()
	if _, err := fmt.Fprintln(m.commands, line); err != nil || !m.answers.Scan() {
		m.t.Error("holdfasttest: the member has ended")
	} else if answer := m.answers.Text(); answer != "ok" {
		m.t.Errorf("holdfasttest: %s", answer)
	}
}
