// Package password decides which passwords a login sends, and when, while their file changes.
//
// The file and the cluster never change at the same moment. If the file is first, the last password that worked stays in
// use. If the cluster is first, its refusal counts as an outage for a while.
package password

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/secret"
)

const (
	// A login waits for a read until readWait after its beginning, and then uses the last content.
	readWait = 500 * time.Millisecond
	// A read that takes readHangsAfter is reported. A busy machine alone does not cause that.
	readHangsAfter = 5 * time.Second
	// Each refusal costs a member a run of bcrypt, so the pause between tries of one password doubles between these.
	firstPause = time.Second
	maxPause   = 30 * time.Second
)

// A Source is a fixed password, or a file. It is safe for concurrent use.
type Source struct {
	isFromFile bool
	// path is empty unless the file can be read again.
	path string

	mu sync.Mutex
	// newest is the last line that the file had, and isRefused whether the cluster has refused it.
	newest    string
	isRefused bool
	// working is the line of the last successful login, or else the first one.
	working   string
	hasWorked bool
	// Since lockedOutAt, the cluster refuses both.
	lockedOutAt time.Time
	backoff     backoff
	// reading is closed when the running read ends, and nil while none runs.
	reading      chan struct{}
	readingSince time.Time
	readErr      error
}

// Fixed returns a password that never changes.
func Fixed(password string) *Source {
	return &Source{newest: password, working: password}
}

// FromFile reads a file for the first time.
func FromFile(path string) (*Source, error) {
	var line string
	lasting, err := lastingPath(path)
	if err == nil {
		line, err = read(path)
	}
	if err != nil {
		return nil, fmt.Errorf("the password file %s: %w", secret.ShownPath(path), secret.Scrub(err))
	}
	return &Source{isFromFile: true, path: lasting, newest: line, working: line}, nil
}

// CanChange reports whether Refresh reads a file.
func (s *Source) CanChange() bool { return s.path != "" }

// Refresh reads the file again. A file system that hangs occupies one goroutine.
func (s *Source) Refresh() {
	if !s.CanChange() {
		return
	}
	s.mu.Lock()
	if s.reading == nil {
		s.reading, s.readingSince = make(chan struct{}), time.Now()
		go s.read()
	}
	ended, left := s.reading, readWait-time.Since(s.readingSince)
	s.mu.Unlock()
	select {
	case <-ended:
	case <-time.After(left):
	}
}

func (s *Source) read() {
	line, err := read(s.path)
	s.mu.Lock()
	defer s.mu.Unlock()
	if err == nil && line != s.newest {
		s.newest, s.isRefused, s.backoff = line, false, backoff{}
	}
	close(s.reading)
	s.reading, s.readErr = nil, err
}

// ForLogin returns the lines that a client without a token tries in turn: none if the last refusal is too recent.
func (s *Source) ForLogin() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.lockedOutAt.IsZero() && s.isRefused && !s.backoff.takeTurn() {
		return nil
	}
	return slices.Compact([]string{s.newest, s.working})
}

// IsSwitchDue reports whether ForSwitch has a line.
func (s *Source) IsSwitchDue() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.newest != s.working && s.backoff.isOver()
}

// ForSwitch returns the new line that a client with a token tries now.
func (s *Source) ForSwitch() (line string, isDue bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.newest, s.newest != s.working && s.backoff.takeTurn()
}

// Forms returns the passwords that a line may mean. Spaces at its end are usually a slip, but a password can have them.
func (s *Source) Forms(line string) []string {
	if trimmed := strings.TrimRight(line, " \t"); s.isFromFile && trimmed != line && trimmed != "" {
		return []string{line, trimmed}
	}
	return []string{line}
}

// NoteAccepted records a successful login.
func (s *Source) NoteAccepted(line string) (hasChanged bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	hasChanged = line != s.working
	s.working, s.hasWorked, s.lockedOutAt = line, true, time.Time{}
	if line == s.newest {
		s.isRefused = false
	}
	return hasChanged
}

// NoteRefused records that the cluster has refused all forms of a line.
func (s *Source) NoteRefused(line string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if line == s.newest {
		s.isRefused = true
	}
}

// NoteLockout records that the cluster refuses all lines. A file may lag behind it for the time of patience.
func (s *Source) NoteLockout(patience time.Duration) (mayPass bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.CanChange() || !s.hasWorked {
		return false
	}
	if s.lockedOutAt.IsZero() {
		s.lockedOutAt, s.backoff = time.Now(), backoff{}
	}
	return time.Since(s.lockedOutAt) < patience
}

// Trouble returns why the client does not use what is in the file, or "".
func (s *Source) Trouble() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	var cause string
	switch {
	case s.reading != nil && time.Since(s.readingSince) > readHangsAfter:
		cause = "reading it hangs; check its file system"
	case s.readErr != nil:
		cause = s.readErr.Error()
	case s.isRefused:
		cause = "the cluster refuses its password; correct it, or run `holdfast user passwd`"
	default:
		return ""
	}
	return fmt.Sprintf("the client keeps its last password, and tries %q again: %s", s.path, cause)
}

type backoff struct {
	pause time.Duration
	until time.Time
}

func (b *backoff) isOver() bool { return !time.Now().Before(b.until) }

// takeTurn reports whether a try may begin now, and then starts the next pause.
func (b *backoff) takeTurn() bool {
	if !b.isOver() {
		return false
	}
	b.pause = min(max(2*b.pause, firstPause), maxPause)
	b.until = time.Now().Add(b.pause - rand.N(b.pause/2))
	return true
}
