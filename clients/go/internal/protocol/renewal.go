package protocol

// One clock for holders, waiters and idle sessions: when to renew, when an answer is late, and when holds end.

import (
	"cmp"
	"math"
	"time"

	"holdfast.invalid/holdfast/internal/defect"
	"holdfast.invalid/holdfast/internal/wire"
)

// A longer TTL counts as maxPeriod, so that it keeps no client at a silent member for minutes.
const maxPeriod = time.Minute

const never = time.Duration(math.MaxInt64)

// TTL returns the latest that the cluster has granted, or else the one that is asked for.
func (m *Machine) TTL() time.Duration {
	return m.ttl
}

// Grace returns how long before the lease can expire the work is cancelled.
func (m *Machine) Grace() time.Duration {
	return min(cmp.Or(m.settings.Grace, m.ttl/5), m.ttl/2)
}

// IsFresh reports whether the holds last for another quarter of the TTL, even without a renewal.
func (m *Machine) IsFresh() bool {
	return m.cancelAt()-m.now >= m.ttl/4
}

func (m *Machine) period() time.Duration {
	return min(m.ttl, maxPeriod)
}

func (m *Machine) holds() bool {
	return m.started > 0 && !m.expired
}

func (m *Machine) cancelAt() time.Duration {
	return m.until - m.Grace()
}

func (m *Machine) pingInterval() time.Duration {
	return m.period() / 4
}

func (m *Machine) randomPart(whole time.Duration) time.Duration {
	return time.Duration(float64(whole) * m.settings.Jitter())
}

// drawPingJitter moves one Ping to a random time after an Attach or a stall. Clients that renew together would also
// notice a hung member together. It waits for a quick answer, so a slow cluster gets no further Ping.
func (m *Machine) drawPingJitter() {
	left := m.renewalAt + m.pingInterval() - m.now
	isSlow := left < m.pingInterval()/2
	m.pingJitter = 0
	if m.mayBeInStep && !isSlow {
		m.pingJitter = m.randomPart(left)
	}
	m.mayBeInStep = isSlow
}

func (m *Machine) pingAt() time.Duration {
	usual := m.renewalAt + m.pingInterval() - m.pingJitter
	if !m.mayBeStuckBehindProxy() {
		return usual
	}
	return min(usual, m.expectingSince+Doubled(CheckAfter, m.silence.callChecks))
}

// lateAt returns when the outstanding renewal starts a search. A cluster that is always slow gets twice its last time.
func (m *Machine) lateAt() time.Duration {
	if !m.unanswered {
		return never
	}
	longest := maxPeriod
	if m.holds() {
		longest = m.period() / 3
	}
	slow := min(2*m.took, longest)
	usual := m.sentAt + max(m.period()/6, slow)
	if !m.mayBeStuckBehindProxy() {
		return usual
	}
	if m.closing && !m.holds() {
		// Close has a time limit, which must leave room for another member.
		slow = 0
	}
	return min(usual, max(max(m.expectingSince, m.chosenAt)+max(ProxyPatience, slow), m.sentAt+ProxyPatience-CheckAfter))
}

func (m *Machine) markLate() {
	if defect.On(defect.IgnoreSilence) {
		return
	}
	if !m.isLate {
		m.isLate = true
		m.emit(Late{m.stream})
	}
}

func (m *Machine) expire() {
	if m.expired || m.now < m.cancelAt() {
		return
	}
	m.expired = true
	for _, r := range m.inOrder() {
		m.lose(r, wire.Lost{Cause: wire.CauseUnconfirmed, Reason: "the cluster has not confirmed the lease in time"})
	}
}

// keepAlive notices a late answer and sends the renewal that is due.
func (m *Machine) keepAlive() {
	if m.now >= m.lateAt() {
		m.markLate()
	}
	if m.link == up && !m.unanswered && m.now >= m.pingAt() {
		m.renewalAt, m.sentAt, m.unanswered = m.now, m.now, true
		m.lastPing++
		m.send(wire.Ping{ID: m.lastPing})
	}
}

// renewed handles the answer to the latest renewal, and delivers the grants that have waited for it.
func (m *Machine) renewed() {
	from := m.renewalAt
	if defect.On(defect.UntilFromAnswer) {
		from = m.now
	}
	m.until = from + m.ttl/20*19
	m.unanswered, m.isLate = false, false
	m.expired = m.now >= m.cancelAt()
	for _, r := range m.inOrder() {
		m.deliver(r)
	}
	m.drawPingJitter()
	m.considerReturn()
}
