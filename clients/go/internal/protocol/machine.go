// Package protocol is the client's side of the Session stream as a pure state machine: events and the time go in,
// actions come out. It has no goroutine, clock or connection.
//
// Invariants:
//   - Work is granted and stays uncancelled only while now < until - grace, where until is the sending time of the
//     last answered renewal plus 95 % of the TTL.
//   - A loss is final, and Leave follows only Release.
//   - An id is sent in one Enter only, and each Attach has a higher epoch than the one before.
//   - After Attached, every place of the session belongs to an acquisition, or a Leave for it was sent.
package protocol

import (
	"time"

	"holdfast.invalid/holdfast/internal/defect"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// The delay between attempts to attach doubles from minBackoff to maxBackoff. The first has none.
	minBackoff = 20 * time.Millisecond
	maxBackoff = 500 * time.Millisecond
	// A stream that has worked for stableAfter resets the delay.
	stableAfter = time.Second
	// These bound the longer time that an Attach gets after an error. Waiters are removed if their client stays away
	// for 3 s.
	maxCrowded            = 4 * time.Second
	maxCrowdedWithWaiters = 2500 * time.Millisecond
	// The time for an answer doubles after each round of silent members, at most maxDoublings times.
	maxDoublings = 2
	// While the application waits, a long TTL is renewed as often as the default one.
	waitingPing = 10 * time.Second / 3
	// A machine that is not quiet takes a step this often, for the watchdog and the end of a move or a close.
	maxSleep = 250 * time.Millisecond
)

// Settings describe a session.
type Settings struct {
	Owner string
	// TTL is a whole number of seconds.
	TTL, Grace time.Duration
	// Watchdog is 0 if there is none.
	Watchdog time.Duration
	// Endpoints is the number of members that streams go to in turn.
	Endpoints int
	// ListedOrder ignores moves for balance.
	ListedOrder bool
	// Patience, if set, is how long a member may be silent while the application waits, however long the TTL is.
	Patience time.Duration
	// Jitter, from 0 to 1, spreads the attempts of different clients.
	Jitter float64
}

type link int

const (
	// idle has no stream and starts none until there is a new acquisition.
	idle link = iota
	// down needs a stream from retryAt.
	down
	// attaching has sent Open or Attach.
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

	link       link
	failures   int
	retryAt    time.Duration
	attachedAt time.Duration
	// renewalAt is the sending time of the latest Open, Attach or Ping.
	renewalAt  time.Duration
	unanswered bool
	lastPing   uint64
	// overdue means that its answer is late, and onlyKeeps that the stream's token cannot enter requests.
	overdue, onlyKeeps bool
	// hasOldPassword means that one attempt to replace that token is due.
	hasOldPassword bool
	// Until moveUntil, the client looks for another member. From movesRefilledAt, it has all its moves again.
	moveUntil, movesRefilledAt time.Duration
	// If the stream breaks, the clients of its member attach over the time spread. This one does so at restUntil.
	spread, restUntil time.Duration
	// stays means that the cluster has no quorum without the stream's member.
	stays bool
	// silences counts the late answers since the last prompt answer.
	silences int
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
	// started counts the requests whose work has started.
	started int
	// expecting means that the application has been waiting since expectingSince, without any message.
	expecting      bool
	expectingSince time.Duration

	kept, closing, closeSent bool
}

// New returns a machine that opens a session at its first step.
func New(settings Settings) *Machine {
	return &Machine{
		settings:  settings,
		ttl:       settings.TTL,
		link:      down,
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
	switch event.(type) {
	case Acquire, Release, Downgrade, Keep, Close:
		m.restUntil = 0
	}
	switch event := event.(type) {
	case Acquire:
		m.acquire(event)
	case Release:
		m.release(event.Handle)
	case Downgrade:
		m.downgrade(event.Handle)
	case Progress:
		if r := m.requests[event.Handle]; r != nil {
			r.progressAt = now
		}
	case Stale:
		if r := m.requests[event.Handle]; r != nil {
			m.lose(r, wire.Lost{Cause: wire.CauseKeyDeleted, Reason: "the cluster has refused its fencing token"})
		}
	case Found:
		m.found(event)
	case LoginFailed:
		m.loginFailed(event)
	case NewPassword:
		m.hasOldPassword = m.link == up
	case Received:
		m.expecting = false
		m.window.answered(event.Response)
		m.receive(event.Response)
		m.sendEnters()
	case Replaced:
		m.giveUp()
	case Broken:
		m.broken(event)
	case Keep:
		m.kept, m.settings.Endpoints = true, event.Endpoints
		m.wake()
	case Close:
		m.closing = true
		m.wake()
	}
	waits := m.waits()
	if waits && !m.expecting && m.settings.Patience > 0 {
		m.expecting, m.expectingSince = true, now
	}
	m.expecting = m.expecting && waits
	m.finishClosing()
	m.keepAlive()
	return m.actions
}

// waits reports whether the application expects an answer.
func (m *Machine) waits() bool {
	return len(m.requests) > m.started || len(m.leaving) > 0 || m.lease == 0 || m.closing
}

// NextTick returns the time at which the machine needs a step, at the latest.
func (m *Machine) NextTick() time.Duration {
	next := m.now + maxSleep
	if m.isQuiet() {
		next = m.now + m.ttl
	}
	for _, at := range [...]time.Duration{m.retryAt, m.restUntil, m.silentAt(), m.pingAt(), m.cancelAt()} {
		if at > m.now {
			next = min(next, at)
		}
	}
	return next
}

// isQuiet reports whether the session only renews its lease.
func (m *Machine) isQuiet() bool {
	return m.Attached() && !m.expired && !m.waits() && m.needUnlessStuck() == NeedNothing
}

// Attached reports whether the session has a working stream.
func (m *Machine) Attached() bool {
	return m.link == up && !m.overdue
}

// IsFresh reports whether the holds last for another quarter of the TTL, even without a renewal.
func (m *Machine) IsFresh() bool {
	return m.cancelAt()-m.now >= m.ttl/4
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

func (m *Machine) cancelAt() time.Duration {
	return m.until - min(m.settings.Grace, m.ttl/2)
}

func (m *Machine) pingAt() time.Duration {
	usual := m.renewalAt + m.ttl/3
	if !m.expecting {
		return usual
	}
	return min(usual, max(m.renewalAt+waitingPing, m.expectingSince+m.settings.Patience/2))
}

// silentAt returns when the search for another member begins. A long TTL must not keep a caller at a silent one.
func (m *Machine) silentAt() time.Duration {
	if !m.expecting || m.ttl/6 <= m.settings.Patience {
		return m.stayUntil(m.overdueAt())
	}
	rounds := min(m.silences/max(m.settings.Endpoints, 1), 8)
	return m.stayUntil(min(m.overdueAt(), max(m.renewalAt, m.expectingSince)+m.settings.Patience<<rounds))
}

// overdueAt returns when the latest renewal is overdue. After an error, all clients of a lost member attach at once, and
// if they gave up early, their next attempts would keep the cluster overloaded. So such an Attach gets longer, as long
// as enough time remains to pass a silent minority.
func (m *Machine) overdueAt() time.Duration {
	usual := m.renewalAt + m.ttl/6
	if m.expired {
		// No hold is at risk, and a cluster that is always slower must still be reached.
		usual = m.renewalAt + m.ttl/6<<min(m.silences/max(m.settings.Endpoints, 1), maxDoublings)
	}
	if m.link != attaching || m.lease == 0 || m.closing {
		return usual
	}
	if m.silences > 0 {
		// The whole cluster is probably slow, and would not answer another Attach in less time.
		if m.holds() && m.cancelAt()-usual < min(m.ttl/6, maxCrowded) {
			return max(usual, m.cancelAt())
		}
		return usual
	}
	reserve := m.ttl / 6 * time.Duration(max(m.settings.Endpoints/2, 1))
	longest := maxCrowded
	for _, r := range m.requests {
		if r.state == waiting {
			longest = maxCrowdedWithWaiters
			break
		}
	}
	return max(usual, min(m.renewalAt+longest, m.cancelAt()-reserve))
}

func (m *Machine) expire() {
	if m.expired || m.now < m.cancelAt() {
		return
	}
	m.expired = true
	reason := "the cluster has not confirmed the lease in time"
	if m.stuck() {
		reason = "the watchdog has stopped the renewals, because work under a lock reported no progress"
	}
	for _, r := range m.inOrder() {
		m.lose(r, wire.Lost{Cause: wire.CauseUnconfirmed, Reason: reason})
	}
}

// keepAlive notices a silent stream and sends the renewal that is due.
func (m *Machine) keepAlive() {
	silent := m.unanswered && m.now >= m.silentAt()
	if defect.On(defect.IgnoreSilence) {
		silent = false
	}
	if silent && !m.overdue {
		m.silences++
		m.overdue, m.movesRefilledAt = true, 0
		m.emit(Overdue{})
	}
	pingDue := m.link == up && !m.unanswered && m.now >= m.pingAt()
	if !pingDue && m.needUnlessStuck() == NeedNothing {
		return
	}
	if m.stuck() {
		// Stuck work never releases, so its lease must expire. Waiters continue in a new session.
		if m.now >= m.until {
			m.endSession()
		}
		return
	}
	if pingDue {
		m.renewalAt, m.unanswered = m.now, true
		m.lastPing++
		m.emit(Send{wire.Ping{ID: m.lastPing}})
	}
}

// stuck reports whether work with a place in this session is overdue with its Progress.
func (m *Machine) stuck() bool {
	if defect.On(defect.IgnoreWatchdog) {
		return false
	}
	if m.settings.Watchdog == 0 {
		return false
	}
	for _, r := range m.byID {
		if r.Watched && r.state != waiting && m.now-r.progressAt >= m.settings.Watchdog {
			return true
		}
	}
	return false
}

// renewed handles the answer to the latest renewal, and delivers the grants that have waited for it.
func (m *Machine) renewed() {
	from := m.renewalAt
	if defect.On(defect.UntilFromAnswer) {
		from = m.now
	}
	m.until, m.unanswered = from+m.ttl/20*19, false
	m.overdue = false
	if m.now < m.renewalAt+m.ttl/6 {
		m.silences = 0
	}
	m.expired = m.now >= m.cancelAt()
	for _, r := range m.inOrder() {
		m.deliver(r)
	}
}

func (m *Machine) attached(attached wire.Attached) {
	m.lease, m.ttl = attached.Lease, time.Duration(max(attached.TTLSeconds, 1))*time.Second
	m.link, m.attachedAt = up, m.now
	m.window = window{unanswered: map[uint64]int{}}
	m.emit(Ready{})
	m.reconcile()
	m.renewed()
}

func (m *Machine) broken(broken Broken) {
	if broken.Fault == SessionEnded {
		m.endSession()
		return
	}
	wasUp := m.link == up
	if broken.Fault == Doubt && !broken.Stays {
		m.restUntil = m.now + m.rest()
	}
	m.retry()
	if broken.Fault != Rejected {
		return
	}
	for _, r := range m.inOrder() {
		if r.state == waiting {
			m.fail(r, broken.Err)
		}
	}
	// On a stream that was attached, the cause may have been one of those waiters. Holders try the next member.
	if !wasUp && m.started == 0 {
		m.link = idle
		if m.closing {
			m.stop(broken.Err)
		}
	}
}

func (m *Machine) hangUp() {
	if m.link == up || m.link == attaching {
		m.emit(Hangup{Silent: m.overdue})
	}
	m.unanswered, m.overdue, m.moveUntil = false, false, 0
	m.hasOldPassword = false
	m.spread, m.stays = 0, false
	m.window = window{}
}

// retry ends the stream and schedules the next one.
func (m *Machine) retry() {
	m.hangUp()
	m.movesRefilledAt = 0
	if m.link == up && m.now-m.attachedAt >= stableAfter {
		m.failures = 0
	}
	m.link, m.retryAt = down, m.now
	if m.failures > 0 {
		pause := min(minBackoff<<min(m.failures-1, 10), maxBackoff, m.ttl/10)
		m.retryAt += pause - time.Duration(float64(pause/2)*m.settings.Jitter)
	}
	m.failures++
}

func (m *Machine) giveUp() {
	for _, r := range m.inOrder() {
		m.lose(r, wire.Lost{Cause: wire.CauseLeaseEnded, Reason: "another cluster has replaced its own"})
	}
	// A late answer of the old cluster must not attach a client that has followed the new one.
	if m.link == attaching || m.overdue {
		m.retry()
	}
}

// endSession forgets the lease. Holds are lost, and waiters enter again in a new session.
func (m *Machine) endSession() {
	m.retry()
	m.lease, m.link, m.expired = 0, idle, true
	for id := range m.leaving {
		m.left(id)
	}
	if m.kept {
		m.wake()
	}
	for _, r := range m.inOrder() {
		m.forgetID(r)
		m.lose(r, wire.Lost{Cause: wire.CauseLeaseEnded, Reason: "its lease has expired or was revoked"})
		if r.state == waiting {
			m.wake()
		}
	}
}

func (m *Machine) wake() {
	if m.link == idle {
		m.link = down
	}
}

func (m *Machine) finishClosing() {
	switch {
	case !m.closing || len(m.requests) > 0 || m.link == stopped:
	case m.lease == 0 && m.link == attaching && !m.overdue && m.now < m.silentAt():
		// The Open creates a lease, which would otherwise stay for its TTL.
	case m.lease == 0:
		m.stop(nil)
	case m.link == up && !m.closeSent:
		m.closeSent = true
		m.emit(Send{wire.Close{}})
	}
}

func (m *Machine) stop(err error) {
	m.retry()
	m.link = stopped
	m.emit(Stop{err})
}
