package protocol

import (
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

// A Need is why the session wants a new stream. The caller searches for one, and reports it with Found. A stream that
// exists stays in use until then.
type Need int

const (
	// NeedNothing ends a search.
	NeedNothing Need = iota
	// NeedOpen has no session yet.
	NeedOpen
	// NeedAttach has no stream, or a slow one without holds.
	NeedAttach
	// NeedReplace has a slow stream on which holds depend.
	NeedReplace
	// NeedMove has a member that has asked the client to leave.
	NeedMove
	// NeedLogin has requests that the stream's token cannot enter, or a token from a former password.
	NeedLogin
)

const (
	// FewestMembers is the size of the smallest cluster that outlasts a member. Fewer addresses may be proxies.
	FewestMembers = 3
	// When a member fails, all its clients connect at once, and further attempts would only add to that load.
	maxHeadStart = 4 * time.Second
	// Waiters are removed if their client stays away for 3 s.
	maxWaitingHeadStart = 2 * time.Second
	// A healthy member needs this long on a busy machine.
	minHeadStart = 100 * time.Millisecond
	// A client without holds adds an attempt at least every 16 s, in case the others hang for good.
	maxHeadStartDoublings = 3
	// A client that finds no other member within moveTime stays.
	moveTime = 5 * time.Second
	// A client obeys maxMoves moves for balance in a row, and one more for each moveRefill. Its addresses may all lead
	// to the same member.
	maxMoves   = 3
	moveRefill = 5 * time.Minute
	// A client receives no news of its locks while it rests.
	maxRest = 4 * time.Second
	// A client that is asked to stay waits at most so much longer, because its own connection may be the cause.
	maxStay = 10 * time.Second
)

// Need returns why the session wants a new stream after the latest step.
func (m *Machine) Need() Need {
	need := m.needUnlessStuck()
	if need != NeedNothing && m.stuck() {
		return NeedNothing
	}
	return need
}

func (m *Machine) needUnlessStuck() Need {
	lacksStream := m.overdue || m.link == down && m.now >= max(m.retryAt, m.restUntil)
	switch {
	case lacksStream && m.lease == 0:
		return NeedOpen
	case m.overdue && m.holds():
		return NeedReplace
	case lacksStream:
		return NeedAttach
	case m.link != up || m.closeSent:
		return NeedNothing
	case m.now < m.moveUntil:
		return NeedMove
	case m.onlyKeeps && len(m.window.unsent) > 0, m.hasOldPassword:
		return NeedLogin
	}
	return NeedNothing
}

func (m *Machine) holds() bool {
	return m.started > 0 && !m.expired
}

// IsPatient reports whether the session lacks a stream, and no hold depends on finding one soon.
func (m *Machine) IsPatient() bool {
	need := m.Need()
	return (need == NeedOpen || need == NeedAttach) && !m.holds()
}

// HeadStart returns how long the latest of the running attempts has before another one joins them.
func (m *Machine) HeadStart(running, addresses int) time.Duration {
	if !m.holds() {
		return min(m.ttl/6, maxWaitingHeadStart) << min(max(running-2, 0), maxHeadStartDoublings)
	}
	wanted := max((m.cancelAt()-m.now)/2, m.ttl/16)
	if addresses < FewestMembers && (m.overdue || running > 1) {
		// A proxy gives every third attempt to the member that hangs. A dozen fit into the time that remains.
		wanted = m.ttl / 50
	}
	if len(m.requests) > m.started {
		wanted = min(wanted, maxWaitingHeadStart)
	}
	return min(max(wanted, minHeadStart), maxHeadStart)
}

// found leaves the present stream, and begins the new one. Only now does the epoch rise.
func (m *Machine) found(found Found) {
	if m.Need() == NeedNothing {
		return
	}
	m.hangUp()
	m.link, m.named, m.closeSent = attaching, map[uint64]bool{}, false
	m.renewalAt, m.unanswered = m.now, true
	m.onlyKeeps = found.OnlyKeeps
	if m.lease == 0 {
		m.epoch = 1
		m.emit(Dial{wire.Open{Owner: m.settings.Owner, TTLSeconds: int64(m.settings.TTL / time.Second)}})
	} else {
		m.epoch++
		m.emit(Dial{wire.Attach{Lease: m.lease, Epoch: m.epoch}})
	}
}

func (m *Machine) askedToMove(move wire.Move) {
	refilledAt := max(m.movesRefilledAt, m.now) + moveRefill
	switch {
	case move.Stopping:
		refilledAt = 0
	case m.settings.ListedOrder || refilledAt > m.now+maxMoves*moveRefill:
		return
	}
	m.movesRefilledAt = refilledAt
	m.moveUntil = m.now + moveTime
}

func (m *Machine) askedForSpare(request wire.KeepSpare) {
	m.spread = min(time.Duration(request.SpreadMillis)*time.Millisecond, maxRest)
}

// rest returns how long to wait before attaching if the stream breaks now. The clients of a lost member then arrive in
// the order of their renewals, and none later than its renewal was due.
func (m *Machine) rest() time.Duration {
	if m.unanswered || m.waits() || m.isDowngrading() {
		return 0
	}
	period := m.ttl / 3
	latest := min(m.renewalAt+period, m.cancelAt()-period)
	part := float64(min(m.spread, period)) / float64(period)
	return time.Duration(float64(max(latest-m.now, 0)) * part)
}

// stayUntil postpones the usual deadline for an answer if no other member could answer sooner. A tenth of the TTL
// remains for another connection.
func (m *Machine) stayUntil(usual time.Duration) time.Duration {
	if !m.stays || m.closing {
		return usual
	}
	return max(usual, min(usual+maxStay, m.cancelAt()-m.ttl/10))
}

// loginFailed fails only the requests that have waited for the login, and only after a refusal.
func (m *Machine) loginFailed(failed LoginFailed) {
	m.hasOldPassword = false
	if failed.Fault == Doubt || !m.onlyKeeps {
		return
	}
	for _, r := range m.window.unsent {
		m.fail(r, failed.Err)
	}
	m.window.unsent = nil
}
