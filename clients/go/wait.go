package holdfast

// The wait for a grant, which names its obstacle: in the log after 30 s, and when it runs out. The caller's own goroutine
// takes these steps, so a quick grant costs no further message. A holder that keeps others waiting logs that too.

import (
	"cmp"
	"context"
	"fmt"
	"runtime"
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
)

const (
	warnAfter = 30 * time.Second
	// The client asks for the obstacle explainLead before it is needed. A wait of less than shortWait asks in its Enter.
	explainLead = 500 * time.Millisecond
	shortWait   = time.Second
	// Even a shorter wait lasts for minAnswer if the cluster has not said yet whether the lock is busy.
	minAnswer = time.Second
)

type waiter struct {
	held    *Held
	beganAt time.Time
}

// A step is due when a wait has lasted for its age.
type step struct {
	age  time.Duration
	take func()
}

// wait returns when the request is settled, or ctx has ended. It fails only if its time is over before.
func (w *waiter) wait(ctx context.Context) error {
	lock := w.held.lock
	for _, step := range w.steps(ctx) {
		if !w.lastsFor(ctx, step.age) {
			return nil
		}
		step.take()
	}
	if !w.lastsFor(ctx, cmp.Or(lock.wait, lock.client.config.Timeout)) {
		return nil
	}
	return w.timedOut(ctx)
}

func (l Lock) hasShortWait() bool {
	return l.wait > 0 && l.wait < shortWait
}

func (w *waiter) steps(ctx context.Context) (steps []step) {
	lock := w.held.lock
	limit := lock.wait
	// The error of a context has no obstacle, but the hook receives one.
	if w.held.observer != nil {
		if deadline, hasDeadline := ctx.Deadline(); hasDeadline {
			limit = min(limit, deadline.Sub(w.beganAt))
		}
	}
	if limit >= shortWait && limit != forever {
		steps = append(steps, step{limit - explainLead, w.explain})
	}
	if lock.wait > warnAfter && lock.role == plainLock {
		steps = append(steps, step{warnAfter - explainLead, w.explain}, step{warnAfter, w.warn})
	}
	slices.SortFunc(steps, func(a, b step) int { return cmp.Compare(a.age, b.age) })
	return steps
}

// lastsFor reports whether the wait reaches this age.
func (w *waiter) lastsFor(ctx context.Context, age time.Duration) bool {
	select {
	case <-w.held.settled:
	case <-ctx.Done():
	case <-time.After(age - time.Since(w.beganAt)):
		return true
	}
	return false
}

// timedOut returns the error of a wait whose time is over. A lock is busy only if the cluster has said so.
func (w *waiter) timedOut(ctx context.Context) error {
	held, s := w.held, w.held.lock.client.session
	answered := func() bool { return s.machine.IsQueued(held.handle) || held.granted || held.err != nil }
	err := s.await(ctx, held.handle, minAnswer-cmp.Or(held.lock.wait, minAnswer), answered)
	return cmp.Or[error](s.outage(), err, w.obstacle())
}

func (w *waiter) explain() {
	w.held.lock.client.session.lockAndStep(protocol.Explain{Handle: w.held.handle})
}

func (w *waiter) obstacle() *BusyError {
	s := w.held.lock.client.session
	s.mu.Lock()
	defer s.mu.Unlock()
	return w.held.busy()
}

// busy needs the session's mutex.
func (h *Held) busy() *BusyError {
	if h.obstacle == nil {
		return &BusyError{Name: h.name()}
	}
	busy := BusyError(*h.obstacle)
	return &busy
}

func (w *waiter) warn() {
	obstacle := w.obstacle()
	attributes := []any{"lock", obstacle.Name, labelAttr("label", w.held.lock.label)}
	if obstacle.Token == 0 {
		attributes = append(attributes, "holder", "unknown")
	} else {
		attributes = append(attributes, "holder", obstacle.Owner, labelAttr("holder_label", obstacle.Label), "token", obstacle.Token)
	}
	var own []string
	for outer := w.held.outer; outer != nil; outer = outer.outer {
		if outer.Valid() {
			for _, want := range outer.lock.wants {
				own = append(own, want.Name)
			}
		}
	}
	if own != nil {
		attributes = append(attributes, "caller_holds", own)
	}
	text := fmt.Sprintf("still waiting for a lock after %v", warnAfter)
	w.held.lock.client.session.events.warn("waiting", text, append(attributes, "caller", w.held.lock.caller.String())...)
}

// warnOfBlocking needs the session's mutex.
func (h *Held) warnOfBlocking(action protocol.Blocking) {
	if h.lock.role != plainLock {
		return
	}
	blocking := action.Blocking
	text := fmt.Sprintf("%s has kept others waiting for %d s; release it sooner, or check whether its work is stuck",
		withLabel(blocking.Name, h.lock.label), blocking.Waited/time.Second)
	h.lock.client.session.events.warn("blocking", text,
		"lock", blocking.Name, labelAttr("label", h.lock.label), "token", h.Token, "held", action.HeldFor.Round(time.Millisecond),
		"waiting", blocking.Waiting, "gave_up", blocking.GaveUp,
		"waiter", blocking.Waiter.Owner, labelAttr("waiter_label", blocking.Waiter.Label), "caller", h.lock.caller.String())
}

// A callSite is a program counter of the application. Only a warning resolves it.
type callSite [1]uintptr

// findCaller returns the caller of the function that calls it.
func findCaller() (site callSite) {
	runtime.Callers(3, site[:])
	return site
}

func (site callSite) String() string {
	frame, _ := runtime.CallersFrames(site[:]).Next()
	return fmt.Sprintf("%s (%s:%d)", frame.Function, frame.File, frame.Line)
}
