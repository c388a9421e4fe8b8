package holdfast

// Passes the phases of each request to Config.OnLock. Only callers run the hook, and never with the session's mutex, so it
// cannot delay a renewal.

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"sync"
	"time"
)

// hookWarningPause keeps a hook that fails in every request from flooding the log.
const hookWarningPause = time.Minute

// A Phase is the moment in a request at which [Config.OnLock] is called.
type Phase string

// The phases, in their order. A request with a wrong argument, or whose context has ended before, has none.
const (
	// PhaseRequested comes before the request is sent.
	PhaseRequested Phase = "requested"
	// PhaseWaited comes before the call returns or its work begins.
	PhaseWaited Phase = "waited"
	// PhaseHeld follows only a grant. It comes when the release is under way, so it delays no successor.
	PhaseHeld Phase = "held"
)

// An Outcome is how a wait or a hold has ended.
type Outcome string

// The outcomes of [PhaseWaited].
const (
	OutcomeGranted Outcome = "granted"
	// OutcomeBusy is that of [ErrBusy].
	OutcomeBusy Outcome = "busy"
	// OutcomeCancelled means that the context was cancelled, or has reached its deadline.
	OutcomeCancelled Outcome = "cancelled"
	OutcomeFailed    Outcome = "failed"
)

// The outcomes of [PhaseHeld]. They do not depend on the result of the work.
const (
	OutcomeReleased Outcome = "released"
	OutcomeLost     Outcome = "lost"
)

// A LockEvent is one phase of a request. Each term of an [Election], each attempt of a [Once], and each shard and
// membership of a [Group] is a request too. The hook may keep the event.
type LockEvent struct {
	Phase Phase
	// Names has several only for [Client.All].
	Names []string
	Kind  Kind
	// Label begins as that of [Lock.Label]. The hook may set it in PhaseRequested. A label that is not allowed is
	// ignored, and logged like a panic.
	Label       string
	RequestedAt time.Time
	// Waited begins at RequestedAt, and Held at the end of Waited. Each is 0 before its phase.
	Waited, Held time.Duration
	// Outcome is empty in PhaseRequested.
	Outcome Outcome
	// Token is 0 without a grant.
	Token int64
	// Err is why the wait has failed, or why the hold has ended before its release: a [*LostError] or [ErrClosed].
	Err error
	// Obstacle is nil unless the cluster has named one. After a grant, it is the holder that has delayed it longest.
	Obstacle *Obstacle
}

// An Obstacle is what has kept a request from its lock.
type Obstacle struct {
	Name string
	// Owner, Token and Label describe the holder. Token is 0 if that is unknown.
	Owner string
	Token int64
	Label string
}

// An observer reports the phases of one request.
type observer struct {
	ctx  context.Context
	hold *Held
	// event has what the phases have in common so far. The hook receives a deep copy.
	event LockEvent
}

// acquireObserved is acquire for a client with a hook.
func (l Lock) acquireObserved(ctx, parent context.Context) (*Held, error) {
	held := newHeld(parent, l)
	held.observer = &observer{ctx: ctx, hold: held}
	held.observer.requested()
	err := held.request(ctx)
	if held.observer.waited(err); err != nil {
		return nil, err
	}
	// A slow hook may have outlasted the hold.
	if !held.Valid() {
		return nil, held.Release()
	}
	return held, nil
}

func (o *observer) requested() {
	lock := &o.hold.lock
	o.event = LockEvent{Kind: kinds[lock.kind()], Label: lock.label, RequestedAt: time.Now()}
	label := o.report(PhaseRequested, "", nil)
	if err := checkLabel(label); err == nil {
		lock.label, o.event.Label = label, label
	} else if lock.client.hookFailures.isDue() {
		lock.client.session.events.warn("hook", "OnLock has set a label that is ignored", "lock", o.hold.name(), "error", err)
	}
}

func (o *observer) waited(err error) {
	o.event.Waited = time.Since(o.event.RequestedAt)
	// The session changes the obstacle only during the wait.
	o.event.Obstacle = (*Obstacle)(o.hold.obstacle)
	outcome := OutcomeFailed
	switch {
	case err == nil:
		outcome, o.event.Token = OutcomeGranted, o.hold.Token
	case errors.Is(err, ErrBusy):
		outcome = OutcomeBusy
	case errors.Is(err, o.ctx.Err()):
		outcome = OutcomeCancelled
	}
	o.report(PhaseWaited, outcome, err)
}

// held takes the result of the first release.
func (o *observer) held(err error) {
	o.event.Held = time.Since(o.event.RequestedAt) - o.event.Waited
	outcome := OutcomeReleased
	if errors.Is(err, ErrLost) {
		outcome = OutcomeLost
	} else if err == ErrReleased {
		// A Once has ceded its release to the member.
		err = nil
	}
	o.report(PhaseHeld, outcome, err)
}

// report calls the hook. It returns the label that the hook has left, or after a panic the previous one.
func (o *observer) report(phase Phase, outcome Outcome, err error) (label string) {
	c, event := o.hold.lock.client, o.event
	event.Phase, event.Outcome, event.Err = phase, outcome, err
	for _, want := range o.hold.lock.wants {
		event.Names = append(event.Names, want.Name)
	}
	if event.Obstacle != nil {
		obstacle := *event.Obstacle
		event.Obstacle = &obstacle
	}
	label = event.Label
	defer func() {
		if value := recover(); value != nil && c.hookFailures.isDue() {
			c.session.events.warn("hook", "OnLock has panicked, and the request continues",
				"lock", o.hold.name(), "phase", phase, "error", fmt.Sprint(value), "stack", string(debug.Stack()))
		}
	}()
	c.config.OnLock(o.ctx, &event)
	return event.Label
}

type hookFailures struct {
	mu sync.Mutex
	// quietUntil is a libraryTime.
	quietUntil time.Duration
}

// isDue reports whether to log a failure, and then suppresses the following ones.
func (f *hookFailures) isDue() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := libraryTime()
	if now < f.quietUntil {
		return false
	}
	f.quietUntil = now + hookWarningPause
	return true
}
