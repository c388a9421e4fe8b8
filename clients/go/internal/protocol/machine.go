// Package protocol is the client's side of the Session stream as a pure state machine: events and the time go in,
// actions come out. It has no goroutine, clock or connection.
//
// Invariants:
//   - Work is granted and stays uncancelled only while now < until - grace, where until is the sending time of the
//     last answered renewal plus 95 % of the TTL.
//   - A loss is final, and Leave follows only Release, or the watchdog.
//   - An id is sent in one Enter only, and each race of Attaches has a higher epoch than the one before.
//   - Messages count from only one stream of a race.
//   - After Attached, every place of the session belongs to an acquisition, or a Leave for it was sent.
package protocol

import (
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

// Settings describe a session.
type Settings struct {
	Owner string
	// TTL is the whole number of seconds that Open asks for.
	TTL time.Duration
	// Grace is 0 for a fifth of the granted TTL, and Watchdog is 0 if there is none.
	Grace, Watchdog time.Duration
	// Addresses returns how many the endpoints have at present.
	Addresses func() int
	// IsAway reports whether the client prefers another address than that of the session's stream. It may be nil.
	IsAway func() bool
	// Jitter returns a random number from 0 to 1.
	Jitter func() float64
}

type link int

const (
	// idle has no stream and starts none until there is a new acquisition.
	idle link = iota
	// down searches for a stream.
	down
	// attaching has a stream that has sent Open or won a race.
	attaching
	up
	stopped
)

// A Machine is one client's session, or its successive sessions.
type Machine struct {
	settings Settings
	now      time.Duration
	actions  []Action
	touched  []Handle

	// lease is 0 without a session.
	lease int64
	epoch uint64
	ttl   time.Duration
	until time.Duration

	link link
	// stream is 0 unless the link is attaching or up.
	stream, lastStream   StreamID
	chosenAt, attachedAt time.Duration
	search               search
	preference           preference
	// renewalAt is the first sending time of the latest Open, Attach or Ping. The stream's time for its answer counts from
	// sentAt, and took is how long the previous answer has taken.
	renewalAt, sentAt, took time.Duration
	unanswered, isLate      bool
	lastPing                uint64
	// mayBeInStep means that a fault may have given many clients the same renewalAt. The next Ping is pingJitter earlier.
	mayBeInStep bool
	pingJitter  time.Duration
	// hasOldPassword means that one attempt to replace the stream's token is due.
	hasOldPassword bool
	// Until moveUntil, the client looks for another member.
	moveUntil time.Duration
	// named has the ids that the server has reported in answer to the current Attach.
	named  map[uint64]bool
	window window

	requests map[Handle]*request
	byID     map[uint64]*request
	lastID   uint64
	// expired means that the time has ended all holds, and grants wait for a renewal.
	expired bool

	// leaving has the ids of the released requests that may still have places, and isLeaving their handles.
	leaving   map[uint64]Handle
	isLeaving map[Handle]bool
	// No work is overdue with its Progress before watchAt.
	watchAt time.Duration
	// started counts the requests whose work has started.
	started int
	// expecting means that a request has no answer, and that no message has come since expectingSince.
	expecting      bool
	expectingSince time.Duration
	silence        silence

	kept, closing, closeSent bool
}

// New returns a machine that opens a session at its first step.
func New(now time.Duration, settings Settings) *Machine {
	return &Machine{
		settings:  settings,
		ttl:       settings.TTL,
		link:      down,
		search:    search{beganAt: now},
		requests:  map[Handle]*request{},
		byID:      map[uint64]*request{},
		leaving:   map[uint64]Handle{},
		isLeaving: map[Handle]bool{},
		expired:   true,
	}
}

// Step applies an event at a time that never decreases. The caller performs the actions in order.
func (m *Machine) Step(now time.Duration, event Event) []Action {
	if m.link == stopped {
		return nil
	}
	m.now, m.actions, m.touched = now, nil, nil
	// Before the event, so that a late renewal cannot revive a hold.
	m.expire()
	m.watch()
	switch event := event.(type) {
	case Acquire:
		m.acquire(event)
	case Explain:
		if r := m.requests[event.Handle]; r != nil {
			r.Explain, r.isExplainDue = true, true
			m.explainIfDue(r)
		}
	case Release:
		m.release(event.Handle)
	case Downgrade:
		m.downgrade(event.Handle)
	case Progress:
		if r := m.requests[event.Handle]; r != nil {
			m.noteProgress(r)
		}
	case Watch:
		if r := m.requests[event.Handle]; r != nil {
			r.Watched = event.IsOn
			m.noteProgress(r)
		}
	case Stale:
		if r := m.requests[event.Handle]; r != nil {
			m.lose(r, wire.Lost{Cause: wire.CauseKeyDeleted, Reason: "the cluster has refused its fencing token"})
		}
	case NewPassword:
		m.hasOldPassword = m.link == up
	case Connected:
		if a := m.attempt(event.Stream); a != nil {
			a.isConnected = true
		}
	case Accepted:
		if a := m.attempt(event.Stream); a != nil {
			a.isAccepted = true
		}
	case Received:
		m.received(event)
	case Broken:
		m.broken(event)
	case Stalled:
		m.stalled(event.Stream)
	case Checked:
		m.silence.isChecking, m.silence.since = false, now
	case Replaced:
		m.giveUp()
	case Retry:
		m.restartSearch()
	case Keep:
		m.kept = true
		m.wake()
	case Close:
		m.closing = true
		m.wake()
		m.restartSearch()
	}
	m.finishClosing()
	m.noteExpectation()
	m.keepAlive()
	m.steer()
	m.checkIfDue()
	return m.actions
}

// NextTick returns the time at which the machine needs a step, at the latest.
func (m *Machine) NextTick() time.Duration {
	deadlines := []time.Duration{m.pingAt(), m.cancelAt(), m.until, m.moveUntil, m.preference.returnUntil}
	_, checkAt, _ := m.nextCheck()
	deadlines = append(deadlines, m.lateAt(), checkAt, m.watchAt)
	if m.search.need != needNothing {
		deadlines = append(deadlines, m.search.nextAt)
	}
	for _, a := range m.search.attempts {
		deadlines = append(deadlines, a.slowAt, m.staleAt(a), a.abandonAt)
	}
	next := m.now + m.ttl
	for _, at := range deadlines {
		if at > m.now {
			next = min(next, at)
		}
	}
	return next
}

// Attached reports whether the session has a working stream.
func (m *Machine) Attached() bool {
	return m.link == up && !m.isLate
}

// Stream returns that of the session, or 0 while it has only attempts.
func (m *Machine) Stream() StreamID {
	return m.stream
}

// Lease returns that of the session while it is attached and confirmed, and otherwise 0.
func (m *Machine) Lease() int64 {
	if !m.Attached() || m.expired {
		return 0
	}
	return m.lease
}

func (m *Machine) emit(action Action) {
	m.actions = append(m.actions, action)
}

func (m *Machine) send(request wire.Request) {
	m.emit(Send{m.stream, request})
}

func (m *Machine) received(event Received) {
	switch event.Response.(type) {
	case nil:
		return
	case wire.Heartbeat:
		if event.Stream == m.stream {
			m.silence.since, m.silence.waiterChecks = m.now, 0
		}
		return
	case wire.Move:
		if event.Stream == m.stream {
			m.moveUntil = m.now + moveTime
		}
		return
	}
	if a := m.attempt(event.Stream); a != nil && a.hasSent {
		m.took = m.now - a.sentAt
		m.choose(a)
	}
	if event.Stream == m.stream {
		m.expecting, m.silence.since = false, m.now
		if _, isRenewal := event.Response.(wire.Renewed); !isRenewal {
			m.silence.callChecks = 0
		}
		m.window.answered(event.Response)
		m.receive(event.Response)
		m.sendEnters()
		if m.isLate && !m.unanswered {
			m.isLate = false
			m.emit(Ready{m.stream})
		}
	}
}

func (m *Machine) attached(attached wire.Attached) {
	if m.lease == 0 {
		m.took = m.now - m.sentAt
	}
	m.mayBeInStep = m.lease != 0
	m.postponeReturn()
	m.lease, m.ttl = attached.Lease, time.Duration(max(attached.TTLSeconds, 1))*time.Second
	m.link, m.attachedAt = up, m.now
	m.window = window{unanswered: map[uint64]int{}}
	m.emit(Ready{m.stream})
	m.reconcile()
	m.renewed()
}

func (m *Machine) broken(broken Broken) {
	if a := m.attempt(broken.Stream); a != nil {
		m.attemptFailed(a, broken)
		return
	}
	if broken.Stream != m.stream {
		return
	}
	wasUp := m.link == up
	m.breakStream(broken.Fault == Rejected)
	if broken.Stays || broken.Fault == SessionEnded {
		m.search.triesPreferred = false
	}
	switch broken.Fault {
	case SessionEnded:
		m.endSession()
	case Rejected:
		m.rejected(broken.Err, wasUp)
	}
}

// rejected fails the waiters after a refusal that all members would give.
func (m *Machine) rejected(err error, wasUp bool) {
	for _, r := range m.inOrder() {
		if r.state == waiting {
			m.fail(r, err)
		}
	}
	// On a stream that was attached, the cause may have been one of those waiters. Holders try the next member.
	if !wasUp && m.started == 0 {
		m.link = idle
		if m.closing {
			m.stop(err)
		}
	}
}

func (m *Machine) hangUp() {
	if m.stream == 0 {
		return
	}
	m.emit(Drop{m.stream})
	m.link, m.stream, m.window = down, 0, window{}
	m.unanswered, m.isLate, m.moveUntil = false, false, 0
	m.hasOldPassword, m.closeSent = false, false
	m.preference.returnUntil, m.silence.waiterChecks = 0, 0
}

func (m *Machine) giveUp() {
	for _, r := range m.inOrder() {
		m.lose(r, wire.Lost{Cause: wire.CauseLeaseEnded, Reason: "another cluster has replaced its own"})
	}
	// A late answer of the old cluster must not attach a client that has followed the new one.
	m.hangUp()
	m.dropAttempts()
	m.restartSearch()
}

// endSession forgets the lease, after its stream has ended. Holds are lost, and waiters enter again in a new session.
func (m *Machine) endSession() {
	m.lease, m.expired = 0, true
	for id := range m.leaving {
		m.left(id)
	}
	isWanted := m.kept
	for _, r := range m.inOrder() {
		m.forgetID(r)
		m.lose(r, wire.Lost{Cause: wire.CauseLeaseEnded, Reason: "its lease has expired or was revoked"})
		isWanted = isWanted || r.state == waiting
	}
	if !isWanted {
		m.link = idle
	}
}

// wake starts a search. A caller that repeats a rejected request in a loop still gets the shortest pause.
func (m *Machine) wake() {
	if m.link == idle {
		m.link = down
		m.search.beganAt, m.search.nextAt = m.now, min(m.search.nextAt, m.now+minDelay)
	}
}

func (m *Machine) finishClosing() {
	switch {
	case !m.closing || len(m.requests) > 0 || m.link == stopped:
	case m.lease == 0 && m.link == attaching && !m.isLate && m.now < m.lateAt():
		// The Open creates a lease, which would otherwise stay for its TTL.
	case m.lease == 0:
		m.stop(nil)
	case m.link == up && !m.closeSent:
		m.closeSent = true
		m.send(wire.Close{})
	}
}

func (m *Machine) stop(err error) {
	m.hangUp()
	m.dropAttempts()
	m.link = stopped
	m.emit(Stop{err})
}
