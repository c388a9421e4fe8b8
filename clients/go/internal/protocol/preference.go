package protocol

// When a session returns to its client's preferred address. Failovers alone would gather a fleet on one member.
//
//	attached elsewhere -> a random pause -> a quick renewal -> one attempt -> Accepted -> Attach
//
// A return follows a renewal and ends before the next is due, so it leaves a stream only while the validity is longest.

import "time"

const (
	// The pause before a return is a backoff between these two, plus a random part of returnJitter. So a fleet is spread
	// within a minute, even after the third crash of one member.
	minReturnBackoff = 5 * time.Second
	maxReturnBackoff = 5 * time.Minute
	returnJitter     = 30 * time.Second
	// A stream that lasts so long at the preferred address resets the backoff.
	settledAfter = time.Minute
	// Holds must outlast a return by this time, in which the client can still attach elsewhere.
	returnMargin = 2 * time.Second
)

type preference struct {
	// isAway means that the latest renewal was not at the preferred address.
	isAway bool
	// returns counts those that were slow or accepted since the backoff was reset.
	returns int
	// The next return is due one backoff after backoffFrom. The running one ends at returnUntil.
	backoffFrom, returnUntil time.Duration
}

// IsForPreferred reports whether a running attempt goes to the preferred address, instead of the next in turn.
func (m *Machine) IsForPreferred(id StreamID) bool {
	a := m.attempt(id)
	return a != nil && a.isForPreferred
}

// beginsSearch reports whether a new search tries the preferred address first.
func (p *preference) beginsSearch() bool {
	return p.isAway && p.returns == 0
}

func (p *preference) returnAt() time.Duration {
	backoff := minReturnBackoff
	for range p.returns {
		backoff = min(2*backoff, maxReturnBackoff)
	}
	return p.backoffFrom + backoff
}

func (m *Machine) postponeReturn() {
	m.preference.backoffFrom = m.now + m.randomPart(returnJitter)
}

// considerReturn follows each answer to a renewal, and starts the return that is due.
func (m *Machine) considerReturn() {
	p := &m.preference
	p.isAway = m.settings.IsAway != nil && m.settings.IsAway()
	if !p.isAway {
		if m.now-m.attachedAt >= settledAfter {
			p.returns = 0
		}
		m.postponeReturn()
		return
	}
	limit := min(m.pingInterval(), moveTime)
	until := m.renewalAt + limit
	// A slow cluster has no time to spare for handshakes.
	isSlow := m.took > limit/5
	isShort := m.holds() && m.cancelAt() < until+returnMargin
	if m.now < p.returnAt() || isSlow || isShort || m.need() != needNothing {
		return
	}
	p.returnUntil = until
	p.returns++
	m.postponeReturn()
}

// returnRefused adds no backoff. A member that is down has no cost from an attempt, and needs its share when it is back.
func (m *Machine) returnRefused() {
	m.preference.returnUntil = 0
	m.preference.returns = max(m.preference.returns-1, 0)
}
