package protocol

// When the session has its member checked. The check itself, with its probes, is the work of package rpc.

import "time"

const (
	// CheckAfter is how long a call waits on a silent connection before its member is checked.
	CheckAfter = 500 * time.Millisecond
	// A member sends a session with a waiter a heartbeat after each quiet second.
	maxWaiterSilence = 1500 * time.Millisecond
	// ProxyPatience is the least time after which a call behind a proxy is sent again, whatever the probes say.
	ProxyPatience = 2 * time.Second
	// maxDoublings only prevents an overflow.
	maxDoublings = 16
)

// Doubled returns a delay after so many checks.
func Doubled(delay time.Duration, checks int) time.Duration {
	return delay << min(checks, maxDoublings)
}

type silence struct {
	// since is the time of the stream's latest message, or the end of the latest check.
	since time.Duration
	// callChecks counts those that the unanswered requests have waited through, and waiterChecks those since a heartbeat
	// or a request. A busy session has no quiet second, and so gets no heartbeat.
	callChecks, waiterChecks int
	isChecking               bool
}

// noteExpectation tracks since when a request has had no answer at all. A queued waiter has had one.
func (m *Machine) noteExpectation() {
	isClosing := m.closing && len(m.requests) == 0
	expects := len(m.window.unanswered) > 0 || m.window.relaxes > 0 || len(m.leaving) > 0 || isClosing || m.lease == 0
	if expects && !m.expecting {
		m.expectingSince = m.now
	}
	if m.expecting = expects; expects {
		m.silence.waiterChecks = 0
	} else {
		m.silence.callChecks = 0
	}
}

// mayBeStuckBehindProxy reports whether a request waits on a stream about which a probe proves nothing, because a proxy may
// choose a member for each call. A Ping then takes the place of the probe.
func (m *Machine) mayBeStuckBehindProxy() bool {
	return m.stream != 0 && m.expecting && m.settings.Addresses() < FewestMembers
}

// nextCheck returns the stream or the attempt at which a caller waits, or 0, and when and for whom it is checked.
func (m *Machine) nextCheck() (id StreamID, at time.Duration, checks *int) {
	s, attempts := &m.silence, m.search.attempts
	since := s.since
	switch {
	case s.isChecking:
		return 0, 0, nil
	case m.stream != 0 && !m.isLate:
		id = m.stream
	case len(attempts) > 0:
		newest := attempts[len(attempts)-1]
		id, since = newest.id, max(since, newest.beganAt)
	}
	switch {
	case id == 0:
	case m.expecting:
		return id, max(since, m.expectingSince) + Doubled(CheckAfter, s.callChecks), &s.callChecks
	case len(m.requests) > m.started:
		return id, since + Doubled(maxWaiterSilence, s.waiterChecks), &s.waiterChecks
	}
	return 0, 0, nil
}

func (m *Machine) checkIfDue() {
	if id, at, checks := m.nextCheck(); id != 0 && m.now >= at {
		*checks++
		m.silence.isChecking = true
		m.emit(Check{id})
	}
}

// stalled continues the search at once, or starts one.
func (m *Machine) stalled(id StreamID) {
	if a := m.attempt(id); a != nil {
		if !m.Attached() && !a.isSlow {
			m.emit(Late{id})
		}
		m.attemptFailed(a, Broken{Fault: Doubt})
	} else if id != m.stream {
		return
	} else {
		m.markLate()
	}
	if !m.Attached() {
		m.search.nextAt = m.now
	}
}
