package holdfast

// The wait for a grant, which names its obstacle: in the log after 30 s, and when it runs out. The caller's own goroutine
// takes these steps, so a quick grant costs no lookup and no stack trace.

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

const (
	warnAfter = 30 * time.Second
	// The holder is read lookupLead before it is needed, but not in the first half of a wait.
	lookupLead = 2 * time.Second
	// Even a shorter wait lasts for minAnswer if the cluster has not said yet whether the lock is busy.
	minAnswer = time.Second
	// The application's call is within maxOwnFrames of a warning.
	maxOwnFrames = 16
)

type waiter struct {
	held    *Held
	beganAt time.Time
	lookups []*lookup
}

// A step is due when a wait has lasted for its age.
type step struct {
	age  time.Duration
	take func()
}

// wait returns when the request is settled, or ctx has ended. It fails only if its time is over before.
func (w *waiter) wait(ctx context.Context) error {
	lock := w.held.lock
	for _, step := range w.steps() {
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

func (w *waiter) steps() (steps []step) {
	lock := w.held.lock
	if lock.wait != 0 && lock.wait != forever {
		steps = append(steps, step{max(lock.wait-lookupLead, lock.wait/2), w.lookUp})
	}
	if lock.wait > warnAfter && lock.role == plainLock {
		steps = append(steps, step{warnAfter - lookupLead, w.lookUp}, step{warnAfter, w.warn})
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
	answered := func() bool { return s.machine.QueuedToken(held.handle) != 0 || held.granted || held.err != nil }
	err := s.await(ctx, held.handle, minAnswer-cmp.Or(held.lock.wait, minAnswer), answered)
	return cmp.Or[error](s.outage(), err, w.obstacle())
}

func (w *waiter) lookUp() {
	c := w.held.lock.client
	// A cluster that is in trouble needs no further calls.
	if w.queuedToken() == 0 || c.session.outage() != nil {
		return
	}
	w.lookups = nil
	for _, want := range w.held.lock.wants {
		if found := c.lookUp(want.Name, w.beganAt); found != nil {
			w.lookups = append(w.lookups, found)
		}
	}
}

func (w *waiter) queuedToken() int64 {
	s := w.held.lock.client.session
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.machine.QueuedToken(w.held.handle)
}

func (w *waiter) obstacle() *BusyError {
	// A request for several names holds those that are free.
	own := w.queuedToken()
	isOwn := func(place wire.Place) bool { return place.Token == own }
	for _, lookup := range w.lookups {
		if holders := lookup.holders.Load(); holders != nil && len(*holders) > 0 && !slices.ContainsFunc(*holders, isOwn) {
			first := (*holders)[0]
			return &BusyError{Name: lookup.name, Owner: first.Owner, Token: first.Token}
		}
	}
	return &BusyError{Name: w.held.name()}
}

func (w *waiter) warn() {
	obstacle := w.obstacle()
	attributes := []any{"lock", obstacle.Name, "holder", "unknown"}
	if obstacle.Token != 0 {
		attributes = []any{"lock", obstacle.Name, "holder", obstacle.Owner, "token", obstacle.Token}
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
	w.held.lock.client.session.events.warn("waiting", text, append(attributes, "caller", callSite())...)
}

// callSite returns the innermost function of the application.
func callSite() string {
	counters := make([]uintptr, maxOwnFrames)
	frames := runtime.CallersFrames(counters[:runtime.Callers(1, counters)])
	ownPrefix := reflect.TypeFor[Client]().PkgPath() + "."
	for {
		if frame, hasMore := frames.Next(); !hasMore || !strings.HasPrefix(frame.Function, ownPrefix) {
			return fmt.Sprintf("%s (%s:%d)", frame.Function, frame.File, frame.Line)
		}
	}
}
