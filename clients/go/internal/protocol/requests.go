package protocol

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/defect"
	"holdfast.invalid/holdfast/internal/wire"
)

type state int

const (
	waiting state = iota
	holding
	// lost has work that was cancelled and has not returned yet.
	lost
)

// A request is one acquisition, from Acquire until Release or Fail.
type request struct {
	Acquire
	state state
	// id is 0 while the request cannot have a place in the session.
	id uint64
	// granted is the server's latest grant for id. A waiter has one while the lease is in doubt.
	granted               *wire.Granted
	heldSince, progressAt time.Duration
	// isQueued means that the cluster has said that it must wait.
	isQueued bool
	// isExplainDue means that an Explain waits for the answer to the Enter, or for a stream.
	isExplainDue bool
	isBlocking   bool
	// relaxing has the names whose downgrade is not confirmed yet.
	relaxing []string
}

// inOrder returns the requests from the oldest on, so that waiters that enter again keep their order.
func (m *Machine) inOrder() []*request {
	byAge := func(a, b *request) int { return cmp.Compare(a.Handle, b.Handle) }
	return slices.SortedFunc(maps.Values(m.requests), byAge)
}

// IsQueued reports whether the cluster has said that an acquisition must wait.
func (m *Machine) IsQueued(handle Handle) bool {
	return m.requests[handle] != nil && m.requests[handle].isQueued
}

// Placed reports whether an acquisition may still have places.
func (m *Machine) Placed(handle Handle) bool {
	return m.isLeaving[handle] || m.requests[handle] != nil && m.requests[handle].id != 0
}

// Touched returns the acquisitions that the latest step may have queued, granted, failed or removed.
func (m *Machine) Touched() []Handle {
	return m.touched
}

func (m *Machine) touch(handle Handle) {
	m.touched = append(m.touched, handle)
}

// left notes that a released request has no places any more.
func (m *Machine) left(id uint64) {
	if handle, ok := m.leaving[id]; ok {
		delete(m.leaving, id)
		delete(m.isLeaving, handle)
		m.touch(handle)
	}
}

func (m *Machine) acquire(acquire Acquire) {
	r := &request{Acquire: acquire}
	m.requests[r.Handle] = r
	m.wake()
	m.enter(r)
}

// enter queues a waiter under a new id. Without a stream, reconcile does that later.
func (m *Machine) enter(r *request) {
	if m.link != up {
		return
	}
	m.window.unsent = append(m.window.unsent, r)
	m.sendEnters()
}

// explainIfDue sends an Explain as soon as the leader can answer it. A request without an id asks in its next Enter.
func (m *Machine) explainIfDue(r *request) {
	if !r.isExplainDue || r.state != waiting || r.id == 0 || m.link != up {
		return
	}
	if _, isUnanswered := m.window.unanswered[r.id]; !isUnanswered {
		r.isExplainDue = false
		m.send(wire.Explain{ID: r.id})
	}
}

// leave gives up the places of a request. Without a stream, reconcile does that later.
func (m *Machine) leave(r *request) {
	if r.id != 0 && m.link == up {
		m.send(wire.Leave{ID: r.id})
	}
	m.forgetID(r)
}

func (m *Machine) forgetID(r *request) {
	delete(m.byID, r.id)
	r.id, r.granted = 0, nil
	m.touch(r.Handle)
}

func (m *Machine) release(handle Handle) {
	r := m.requests[handle]
	if r == nil {
		return
	}
	if defect.On(defect.CancelWithoutLeave) && r.state == waiting {
		m.forgetID(r)
	}
	if r.state != waiting {
		m.started--
	}
	m.leaveAndAwait(r)
	delete(m.requests, handle)
}

// leaveAndAwait is leave, but the request stays Placed until the cluster has answered.
func (m *Machine) leaveAndAwait(r *request) {
	if r.id != 0 {
		m.leaving[r.id] = r.Handle
		m.isLeaving[r.Handle] = true
	} else {
		m.window.withdraw(r)
	}
	m.leave(r)
}

func (m *Machine) fail(r *request, why any) {
	m.forgetID(r)
	delete(m.requests, r.Handle)
	m.emit(Fail{r.Handle, why})
}

// deliver starts the work of a granted waiter, if the lease is certain.
func (m *Machine) deliver(r *request) {
	if r.state == waiting && r.granted != nil && m.link == up && !m.expired {
		r.state, r.heldSince = holding, m.now
		m.noteProgress(r)
		m.started++
		m.touch(r.Handle)
		m.emit(Grant{r.Handle, *r.granted})
	}
}

// lose cancels the work of a request, if it holds.
func (m *Machine) lose(r *request, why wire.Lost) {
	if r.state != holding {
		return
	}
	r.state, r.relaxing = lost, nil
	m.noteProgress(r)
	m.emit(Lose{r.Handle, why})
	if defect.On(defect.LeaveBeforeReturn) {
		m.leave(r)
	}
}

func (m *Machine) downgrade(handle Handle) {
	r := m.requests[handle]
	if r == nil || r.state != holding {
		return
	}
	for _, want := range r.Wants {
		if want.Limit == 1 {
			r.relaxing = append(r.relaxing, want.Name)
		}
	}
	m.relax(r)
}

func (m *Machine) relax(r *request) {
	if m.link != up {
		return
	}
	for _, name := range r.relaxing {
		m.window.relaxes++
		m.send(wire.Relax{ID: r.id, Name: name, Weight: 1, Limit: wire.ReadLimit})
	}
}

func (m *Machine) relaxed(r *request, name string) {
	if at := slices.Index(r.relaxing, name); at >= 0 {
		r.relaxing = slices.Delete(r.relaxing, at, at+1)
		if len(r.relaxing) == 0 {
			m.emit(Downgraded{Handle: r.Handle})
		}
	}
}

// reconcile makes the places that the server has named in answer to Attach equal to those that are wanted.
func (m *Machine) reconcile() {
	for _, id := range slices.Sorted(maps.Keys(m.named)) {
		if m.byID[id] == nil {
			m.send(wire.Leave{ID: id})
		}
	}
	for _, r := range m.inOrder() {
		if m.named[r.id] {
			m.relax(r)
			m.explainIfDue(r)
			continue
		}
		m.forgetID(r)
		m.lose(r, wire.Lost{Cause: wire.CauseKeyDeleted, Reason: "its queue entry was removed during a reconnection"})
		if r.state == waiting {
			m.enter(r)
		}
	}
	for id := range m.leaving {
		if !m.named[id] {
			m.left(id)
		}
	}
	m.named = nil
}

// find returns the request that a message is about, or nil if that was left.
func (m *Machine) find(id uint64) *request {
	if m.link == attaching {
		m.named[id] = true
	}
	return m.byID[id]
}

func (m *Machine) receive(response wire.Response) {
	switch response := response.(type) {
	case wire.Attached:
		if m.link == attaching {
			m.attached(response)
		}
	case wire.Renewed:
		if m.link == up && m.unanswered && response.PingID == m.lastPing {
			if m.isLate {
				m.emit(Ready{m.stream})
			}
			m.took = m.now - m.sentAt
			m.renewed()
		}
	case wire.Queued:
		if r := m.find(response.ID); r != nil {
			m.queued(r, response)
		}
	case wire.Explained:
		if r := m.byID[response.ID]; r != nil && r.state == waiting {
			m.emit(Obstructed{r.Handle, response.Obstacle})
		}
	case wire.Blocking:
		if r := m.byID[response.ID]; r != nil && r.state != waiting && !r.isBlocking {
			r.isBlocking = true
			m.emit(Blocking{r.Handle, m.now - r.heldSince, response})
		}
	case wire.Left:
		m.left(response.ID)
	case wire.Granted:
		if r := m.find(response.ID); r != nil {
			m.granted(r, response)
		}
	case wire.Busy:
		if r := m.byID[response.ID]; r != nil && r.state == waiting {
			m.fail(r, response)
		}
	case wire.Refused:
		m.refused(response)
	case wire.Relaxed:
		if r := m.byID[response.ID]; r != nil {
			m.relaxed(r, response.Name)
		}
	case wire.Asked:
		if r := m.byID[response.ID]; r != nil {
			m.asked(r, response)
		}
	case wire.Lost:
		if r := m.find(response.ID); r != nil {
			m.removed(r, response)
		}
	case wire.Closed:
		m.breakStream(false)
		m.endSession()
	}
}

func (m *Machine) queued(r *request, queued wire.Queued) {
	r.isQueued = true
	m.touch(r.Handle)
	if queued.Obstacle != nil && r.state == waiting {
		r.isExplainDue = false
		m.emit(Obstructed{r.Handle, *queued.Obstacle})
	}
	m.explainIfDue(r)
}

func (m *Machine) granted(r *request, granted wire.Granted) {
	if r.granted != nil && r.granted.Token != granted.Token {
		m.lose(r, wire.Lost{Cause: wire.CauseKeyDeleted, Reason: "its queue entry has another token"})
	}
	r.granted = &granted
	for _, place := range granted.Places {
		if place.Limit == wire.ReadLimit {
			m.relaxed(r, place.Name)
		}
	}
	m.deliver(r)
}

func (m *Machine) refused(refused wire.Refused) {
	r := m.byID[refused.ID]
	switch {
	case refused.Reason == wire.ReasonSessionEnded:
		m.breakStream(false)
		m.endSession()
	case refused.Command == wire.CommandLeave && refused.Reason != wire.ReasonUnknownID:
		// The place would block its queue for as long as the session lives. The next Attach names it.
		m.breakStream(false)
	case refused.Command == wire.CommandLeave:
		m.left(refused.ID)
	case r == nil:
	case refused.Command == wire.CommandEnter && r.state == waiting:
		m.fail(r, refused)
	case refused.Command == wire.CommandRelax && len(r.relaxing) > 0:
		r.relaxing = nil
		m.emit(Downgraded{r.Handle, &refused})
	}
}

func (m *Machine) asked(r *request, asked wire.Asked) {
	switch {
	case r.state == waiting && r.Yield:
		m.leave(r)
		m.enter(r)
	case r.granted != nil:
		m.emit(Ask{r.Handle, asked})
	}
}

// removed handles the server's report that a place is gone.
func (m *Machine) removed(r *request, why wire.Lost) {
	if r.state != waiting {
		m.lose(r, why)
		return
	}
	m.leave(r)
	if why.Cause == wire.CauseLeaseEnded {
		m.enter(r)
	} else {
		m.fail(r, why)
	}
}
