package protocol

// The search for the session's next stream.
//
//	Begin -> Connected -> Attach is sent -> first message -> Attached
//	         (the first closes the old stream)  (all others are dropped)
//
// A slow attempt is not replaced, because the next one would join the end of the same queue. A further one is added
// after the hedging delay. Failures back off, so that an outage does not end in a reconnect storm.

import (
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// FewestMembers is the size of the smallest cluster that outlasts a member. Fewer addresses may be proxies.
	FewestMembers = 3
	// MaxProxyAttempts run at once, because a proxy may give several to the member that hangs.
	MaxProxyAttempts = 8
	// An attempt has this long to connect, and again for its answer. After an outage, a whole fleet queues at the members.
	attemptTime = time.Minute
	// minDelay is the least pause, and the least hedging delay of a holder.
	minDelay = 100 * time.Millisecond
	// These bound the hedging delay without holds.
	minIdleDelay = 2 * time.Second
	maxIdleDelay = 10 * time.Second
	// A stream that breaks sooner continues the search that has found it.
	stableAfter = time.Second
	// A client that finds no other member within moveTime stays.
	moveTime = 5 * time.Second
)

// A Need is why the session wants a new stream.
type Need int

const (
	needNothing Need = iota
	// NeedOpen has no session yet.
	NeedOpen
	// NeedAttach has no stream, or a late one.
	NeedAttach
	// NeedMove has a member that stops.
	NeedMove
	// NeedLogin has a token from a former password.
	NeedLogin
	// NeedReturn has a stream that works, but not at the preferred address.
	NeedReturn
)

type search struct {
	need     Need
	attempts []*attempt
	// nextAt is when a further attempt is due.
	beganAt, nextAt time.Duration
	// begun counts the attempts for this need, and failures those of this round. Neither counts a reuse.
	begun, failures int
	// isSuperseded means that the cluster has applied the racers' epoch already.
	isSuperseded bool
	// hasStayed means that the latest failure was not counted, because its connection is reused.
	hasStayed bool
	// triesPreferred means that the next attempt goes to the preferred address.
	triesPreferred bool
}

type attempt struct {
	id                                       StreamID
	isConnected, isAccepted, hasSent, isSlow bool
	isForPreferred                           bool
	beganAt, sentAt, slowAt, abandonAt       time.Duration
}

// IsSearching reports whether a further attempt may begin before the session is attached or idle.
func (m *Machine) IsSearching() bool {
	return m.search.need != needNothing || m.link == attaching
}

func (m *Machine) need() Need {
	lacksStream := m.link == down || m.isLate
	switch {
	case lacksStream && m.lease == 0:
		return NeedOpen
	case lacksStream:
		return NeedAttach
	case m.link != up || m.closeSent:
		return needNothing
	case m.now < m.moveUntil:
		return NeedMove
	case m.hasOldPassword:
		return NeedLogin
	case m.now < m.preference.returnUntil && !m.closing:
		return NeedReturn
	}
	return needNothing
}

// steer ends each step: it lets attempts send, gives up those that are too old, and begins the one that is due.
func (m *Machine) steer() {
	s := &m.search
	m.followNeed()
	for _, a := range slices.Clone(s.attempts) {
		switch {
		case m.attempt(a.id) == nil:
		case m.now >= a.abandonAt:
			m.attemptFailed(a, Broken{Fault: Doubt})
		case a.isConnected && !a.hasSent && (a.isAccepted || s.need != NeedMove && s.need != NeedReturn):
			m.sendFirst(a)
			m.followNeed()
		case m.now >= a.slowAt && !a.isSlow && !m.Attached():
			a.isSlow = true
			m.emit(Late{a.id})
		}
	}
	if s.need != needNothing && m.now >= s.nextAt && m.hasRoom() {
		m.begin()
	}
}

// followNeed drops the attempts that do not serve the present need.
func (m *Machine) followNeed() {
	s, need := &m.search, m.need()
	if need == s.need {
		return
	}
	if need != NeedAttach || s.need != NeedMove && !m.hasRacers() {
		m.dropAttempts()
	}
	if len(s.attempts) == 0 && m.isStable() {
		m.restartSearch()
		s.triesPreferred = (need == NeedAttach || need == NeedMove) && m.preference.beginsSearch()
	}
	s.need, s.begun = need, 0
}

func (m *Machine) isStable() bool {
	return m.link == up && m.now-m.attachedAt >= stableAfter
}

// restartSearch forgets the failures so far, and makes an attempt due.
func (m *Machine) restartSearch() {
	m.search.beganAt, m.search.nextAt, m.search.failures = m.now, m.now, 0
}

// staleAt returns when an attempt has used two thirds of the time that the holds had left.
func (m *Machine) staleAt(a *attempt) time.Duration {
	return m.cancelAt() - (m.cancelAt()-a.beganAt)/3
}

// IsStale reports whether a running attempt no longer occupies its address, because its connection may be dead. It
// continues, because its member may only be slow. Just before the holds end, further attempts would only add load.
func (m *Machine) IsStale(id StreamID) bool {
	a := m.attempt(id)
	return a != nil && m.holds() && m.now >= m.staleAt(a) && m.cancelAt()-m.now >= m.period()/40
}

// occupied counts the attempts that are not stale.
func (m *Machine) occupied() (count int) {
	for _, a := range m.search.attempts {
		if !m.IsStale(a.id) {
			count++
		}
	}
	return count
}

func (m *Machine) hasRoom() bool {
	running, addresses := m.occupied(), m.settings.Addresses()
	switch {
	case m.search.need == NeedLogin, m.search.need == NeedReturn:
		return len(m.search.attempts) == 0
	case m.search.need == NeedMove:
		return m.search.begun < addresses-1
	case addresses < FewestMembers:
		return running < MaxProxyAttempts
	}
	return running < addresses
}

func (m *Machine) begin() {
	s := &m.search
	m.lastStream++
	s.nextAt = m.now + m.hedgingDelay()
	a := &attempt{id: m.lastStream, beganAt: m.now, slowAt: s.nextAt, abandonAt: m.now + attemptTime}
	a.isForPreferred = s.triesPreferred || s.need == NeedReturn
	s.triesPreferred = false
	s.attempts = append(s.attempts, a)
	s.begun++
	m.emit(Begin{m.lastStream, s.need, m.stream})
}

func (m *Machine) hedgingDelay() time.Duration {
	if m.holds() {
		return max((m.cancelAt()-m.now)/3, minDelay)
	}
	return min(max(m.now-m.search.beganAt, minIdleDelay), maxIdleDelay)
}

// backOff counts a failure. The next attempt is due at once, unless the round is over.
func (m *Machine) backOff(endsRound bool) {
	s := &m.search
	s.failures++
	s.nextAt, s.hasStayed = m.now, false
	if endsRound || s.failures >= m.settings.Addresses()-m.occupied() {
		pause := min(max(m.now-s.beganAt, minDelay), m.period()/3, m.hedgingDelay())
		s.nextAt += pause - m.randomPart(pause/4)
		s.failures = 0
	}
}

// attempt returns nil unless that one is running.
func (m *Machine) attempt(id StreamID) *attempt {
	for _, a := range m.search.attempts {
		if a.id == id {
			return a
		}
	}
	return nil
}

func (m *Machine) hasRacers() bool {
	return slices.ContainsFunc(m.search.attempts, func(a *attempt) bool { return a.hasSent })
}

func (m *Machine) remove(a *attempt) {
	m.search.attempts = slices.DeleteFunc(m.search.attempts, func(it *attempt) bool { return it == a })
}

func (m *Machine) drop(a *attempt) {
	m.remove(a)
	m.emit(Drop{Stream: a.id})
}

func (m *Machine) dropAttempts() {
	for len(m.search.attempts) > 0 {
		m.drop(m.search.attempts[0])
	}
}

// sendFirst sends Open or Attach. Only now is the old stream closed.
func (m *Machine) sendFirst(a *attempt) {
	if m.lease == 0 {
		m.sendOpen(a)
		return
	}
	if !m.hasRacers() || m.search.isSuperseded {
		m.openRace()
	}
	if m.search.need != NeedAttach {
		// The time beside a stream that has worked is no reason to hedge.
		a.slowAt = m.now + m.hedgingDelay()
		m.search.nextAt = a.slowAt
	}
	a.hasSent, a.sentAt, a.abandonAt = true, m.now, m.now+attemptTime
	m.emit(Send{a.id, wire.Attach{Lease: m.lease, Epoch: m.epoch}})
}

// sendOpen does not race, because each Open creates a lease.
func (m *Machine) sendOpen(a *attempt) {
	if m.isLate {
		m.took = m.now - m.sentAt
	}
	m.hangUp()
	m.choose(a)
	m.epoch, m.renewalAt = 1, m.now
	m.send(wire.Open{Owner: m.settings.Owner, TTLSeconds: int64(m.settings.TTL / time.Second)})
}

// openRace raises the epoch. The cluster applies at most one Attach with it, and none before now.
func (m *Machine) openRace() {
	m.hangUp()
	for _, older := range slices.Clone(m.search.attempts) {
		if older.hasSent {
			m.drop(older)
		}
	}
	m.epoch++
	m.renewalAt, m.search.isSuperseded = m.now, false
}

// choose makes an attempt the session's stream. Its time for Attached begins now.
func (m *Machine) choose(a *attempt) {
	m.remove(a)
	m.dropAttempts()
	m.link, m.stream = attaching, a.id
	m.chosenAt, m.sentAt, m.unanswered, m.silence.since = m.now, m.now, true, m.now
	m.search.nextAt, m.search.hasStayed = m.now, false
	m.named = map[uint64]bool{}
}

// attemptFailed never ends a stream that works, or one on which holds depend.
func (m *Machine) attemptFailed(a *attempt, broken Broken) {
	m.drop(a)
	keepsStream := m.link == up && (!m.isLate || m.holds())
	switch {
	case m.search.need == NeedReturn:
		m.returnRefused()
	case m.search.need == NeedLogin:
		m.hasOldPassword = false
		m.backOff(true)
	case broken.Fault == SessionEnded && !keepsStream && m.lease != 0:
		m.hangUp()
		m.endSession()
		m.search.nextAt = m.now
	case broken.Fault == Rejected && !keepsStream:
		m.hangUp()
		m.backOff(true)
		m.rejected(broken.Err, false)
	case broken.Fault == Superseded && m.hasRacers():
		// Another racer has probably won, and its answer is on its way.
		m.search.isSuperseded = true
	case broken.Stays && !m.search.hasStayed:
		m.search.nextAt, m.search.hasStayed = m.now, true
		m.search.begun--
	default:
		m.backOff(broken.Fault == Rejected)
	}
}

// breakStream ends the stream after a fault. That starts a search, or is a failure of the one that has found it.
func (m *Machine) breakStream(endsRound bool) {
	wasStable := m.isStable()
	m.hangUp()
	switch s := &m.search; {
	case !wasStable:
		m.backOff(endsRound)
	case s.need == NeedAttach, s.need == NeedMove && len(s.attempts) > 0:
	default:
		m.restartSearch()
		s.triesPreferred = s.need != NeedMove && m.preference.beginsSearch()
	}
}
