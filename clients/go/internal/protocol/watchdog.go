package protocol

// The watchdog ends each hold whose work reports no progress, and frees its lock if that work then hangs. Other holds, and
// the renewals, continue.

import (
	"cmp"
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/defect"
	"holdfast.invalid/holdfast/internal/wire"
)

// ReasonStuck is that of the losses that the watchdog has caused.
const ReasonStuck = "its work has reported no progress to the watchdog"

// minWatchPause bounds the time that thousands of holds can cost, because each round visits all.
const minWatchPause = 10 * time.Millisecond

// overdueAt returns when the watchdog takes its next step for a request.
func (m *Machine) overdueAt(r *request) time.Duration {
	limit := m.settings.Watchdog
	if r.state == lost {
		// Cancelled work gets as long as if the renewals had stopped.
		limit = max(limit, m.ttl)
	}
	if m.settings.Watchdog == 0 || !r.Watched || r.state == waiting || r.id == 0 {
		return never
	}
	if defect.On(defect.IgnoreWatchdog) {
		return never
	}
	return r.progressAt + min(limit, never-r.progressAt)
}

func (m *Machine) noteProgress(r *request) {
	r.progressAt = m.now
	m.watchAt = min(m.watchAt, m.overdueAt(r))
}

func (m *Machine) watch() {
	if m.now < m.watchAt {
		return
	}
	m.watchAt = never
	var overdue []*request
	for _, r := range m.byID {
		if at := m.overdueAt(r); at <= m.now {
			overdue = append(overdue, r)
		} else {
			m.watchAt = min(m.watchAt, max(at, m.now+minWatchPause))
		}
	}
	slices.SortFunc(overdue, func(a, b *request) int { return cmp.Compare(a.Handle, b.Handle) })
	for _, r := range overdue {
		if r.state == holding {
			m.lose(r, wire.Lost{Cause: wire.CauseUnconfirmed, Reason: ReasonStuck})
		} else {
			m.leaveAndAwait(r)
		}
	}
}
