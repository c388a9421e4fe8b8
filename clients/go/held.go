package holdfast

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/wire"
)

// maxTryRelease outlasts the failure of one member.
const maxTryRelease = 3 * time.Second

// A Held is one acquisition of a lock. Its methods are safe for concurrent use.
type Held struct {
	// Token is the fencing token. It is higher than that of every earlier holder of these names.
	Token int64
	// Slot and Floor are those of the first queue entry.
	Slot  int
	Floor int64
	// Places has one queue entry for each name, in the order of the request.
	Places []Place

	lock   Lock
	handle protocol.Handle
	// observer is nil without a hook.
	observer *observer
	// key is that of the first queue entry.
	key string
	// outer is the hold from whose context the caller's derives, or nil.
	outer *Held
	// bound is outer if the release of that provably ends this context too.
	bound  *Held
	ctx    context.Context
	cancel context.CancelCauseFunc
	// settled is closed when the wait has ended.
	settled chan struct{}
	asks    chan Ask
	// hasSucceeded is set after the work of a Once, so that a later loss has nothing to abort.
	hasSucceeded atomic.Bool
	// detail is the text of [Attempt.SetDetail].
	detail atomic.Pointer[string]

	// fencing is held shared by fenced calls, so that Downgrade waits for them. It guards shared.
	fencing sync.RWMutex
	// shared means that Downgrade was called.
	shared bool

	// The session's mutex guards the rest.
	granted, released, yielded bool
	// For a Once: whether its work is yet to begin, and whether it has returned.
	isStarting, hasReturned bool
	// offeredKey is the record for which a Once offers a result, until that is recorded or logged.
	offeredKey string
	// obstacle is the latest one that the cluster has named, or nil.
	obstacle *wire.Obstacle
	// err is why the wait has failed or the hold has ended, other than by its release.
	err error
	// cause is that of ctx, from the moment at which its end is decided.
	cause error
	// lease and generation are the session and the cluster of the grant. writesUntil is set at a loss.
	lease       int64
	generation  int
	writesUntil time.Time
	// downgrade is closed when a downgrade has ended, with downgradeErr.
	downgrade    chan struct{}
	downgradeErr error
}

// A Place is a [Held]'s queue entry for one name.
type Place struct {
	Name string
	// Slot is below the limit of a semaphore, and distinct among its holders.
	Slot int
	// Floor is the token of the oldest holder at the grant. All smaller tokens are gone for good. For an exclusive
	// lock it equals the token.
	Floor int64
}

// An Ask is another client's request to release a lock.
type Ask struct {
	By, Reason string
}

func newHeld(parent context.Context, lock Lock) *Held {
	h := &Held{lock: lock, settled: make(chan struct{}), asks: make(chan Ask, 1)}
	h.outer, h.bound, h.isStarting = heldBy(parent), boundTo(parent), lock.role == onceLock
	h.ctx, h.cancel = context.WithCancelCause(parent)
	return h
}

type heldKey struct{}

// heldBy returns the innermost hold from whose context ctx derives, or nil.
func heldBy(ctx context.Context) *Held {
	held, _ := ctx.Value(heldKey{}).(*Held)
	return held
}

// Context returns the context of the work. It ends when the lock is lost or released, with the result of [Held.Err]
// as its cause. Its method Err reads the clock, like [Held.Err].
func (h *Held) Context() context.Context {
	return heldContext{h.ctx, h}
}

type heldContext struct {
	context.Context
	held *Held
}

func (c heldContext) Value(key any) any {
	if key == (heldKey{}) {
		return c.held
	}
	return c.Context.Value(key)
}

func (c heldContext) Err() error {
	if c.Context.Err() == nil && c.held.Valid() {
		return nil
	}
	return c.Context.Err()
}

// Err returns nil while the lock is held, and afterwards a [*LostError], [ErrClosed] or [ErrReleased] from then on.
// It reads the clock, so it is accurate immediately after a pause or a suspension. It sends no request.
func (h *Held) Err() error {
	defer h.cancelNow()
	s := h.lock.client.session
	s.mu.Lock()
	defer s.mu.Unlock()
	s.step(protocol.Tick{})
	return h.state()
}

// Valid reports whether [Held.Err] is nil.
func (h *Held) Valid() bool {
	return h.Err() == nil
}

// Release frees the lock in the background, which [Held.WaitReleased] awaits. After a try, Release itself waits for up to
// 3 s, so that the next try of any process finds the lock free.
//
// It returns an error only if the lock was lost or the client was closed before. Further calls return the same result.
func (h *Held) Release() error {
	isFirst, err := h.release()
	if isFirst && h.observer != nil {
		h.observer.held(err)
	}
	if isFirst && h.lock.wait == 0 {
		// The work is done, and the release continues in any case.
		_ = h.awaitRelease(context.Background(), maxTryRelease)
	}
	return err
}

func (h *Held) release() (isFirst bool, err error) {
	s := h.lock.client.session
	s.mu.Lock()
	if !h.released {
		s.step(protocol.Tick{})
		h.released = true
		h.cause = cmp.Or(h.cause, ErrReleased)
		h.endDowngrade(ErrReleased)
	}
	s.mu.Unlock()
	// The work must be cancelled before another client can get the lock.
	h.cancelNow()
	s.mu.Lock()
	defer s.mu.Unlock()
	if isFirst = s.holds[h.handle] != nil; isFirst {
		s.release(h)
	}
	return isFirst, h.err
}

// cancelNow completes the end of the context, if that is decided. The caller must not have the session's mutex.
func (h *Held) cancelNow() {
	s := h.lock.client.session
	s.mu.Lock()
	cause := h.cause
	s.mu.Unlock()
	if cause != nil {
		h.cancel(cause)
	}
}

// WaitReleased waits until the cluster has carried out the release, so that other processes can find the lock free.
// Call it after [Held.Release] or [Lock.Do]. It fails with [ErrUnavailable] after [Config.Timeout].
func (h *Held) WaitReleased(ctx context.Context) error {
	return h.awaitRelease(ctx, h.lock.client.config.Timeout)
}

func (h *Held) awaitRelease(ctx context.Context, limit time.Duration) error {
	s := h.lock.client.session
	return s.await(ctx, h.handle, limit, func() bool { return !s.machine.Placed(h.handle) })
}

// OnLost calls abort in a goroutine of its own, with the cause, if [Held.Context] ends before the release: after a loss,
// a transfer or the move of a shard. Use it for work that takes no context. It is not called after the work of a [Once]
// has succeeded.
func (h *Held) OnLost(abort func(error)) {
	context.AfterFunc(h.ctx, func() {
		if cause := context.Cause(h.ctx); cause != ErrReleased && !h.hasSucceeded.Load() {
			abort(cause)
		}
	})
}

// Asked delivers other clients' requests to release the lock. The holder decides. While one request is unread,
// further ones are dropped. A request can be repeated after a failover. The channel is never closed.
func (h *Held) Asked() <-chan Ask {
	return h.asks
}

// Progress notifies the [Config.Watchdog] that the work is not stuck.
func (h *Held) Progress() {
	h.lock.client.session.lockAndStep(protocol.Progress{Handle: h.handle})
}

// Downgrade turns the exclusive locks of the hold into read locks, with the same token and no writer in between.
// It waits for running calls of [Held.Put] and [Held.Delete]. Finish writes to other systems first: their fences
// do not notice a downgrade. Even if it fails, the work must not rely on being exclusive afterwards.
func (h *Held) Downgrade(ctx context.Context) error {
	if !slices.ContainsFunc(h.lock.wants, func(want wire.Want) bool { return want.Limit == 1 }) {
		return invalid("%q is not held exclusively", h.name())
	}
	h.fencing.Lock()
	h.shared = true
	h.fencing.Unlock()

	s := h.lock.client.session
	s.mu.Lock()
	if h.downgrade == nil && h.err == nil && !h.released {
		h.downgrade = make(chan struct{})
		s.step(protocol.Downgrade{Handle: h.handle})
	}
	done := h.downgrade
	s.mu.Unlock()
	if done == nil {
		return h.Err()
	}
	select {
	case <-done:
		return cmp.Or(h.downgradeErr, h.Err())
	case <-ctx.Done():
		return ctx.Err()
	}
}

// run runs work, releases, and combines the errors.
func (h *Held) run(work Work) (err error) {
	defer func() { err = withEnd(err, h.Release()) }()
	return work(h.Context(), h)
}

// withEnd combines the error of work with the reason why its hold has ended before, if it has.
func withEnd(err, ended error) error {
	switch {
	case ended == nil || errors.Is(err, ended):
		return err
	case err == nil || err == context.Canceled:
		return ended
	}
	return errors.Join(ended, err)
}

// interrupted reports whether the cluster has ended a released hold.
func (h *Held) interrupted() bool {
	return h.yielded || errors.Is(h.err, ErrLost)
}

func (h *Held) name() string {
	return h.lock.wants[0].Name
}

// beginWork makes the hold of a Once a job that a drain lets finish. It returns [Held.Err].
func (h *Held) beginWork() error {
	s := h.lock.client.session
	s.mu.Lock()
	h.isStarting = false
	s.mu.Unlock()
	return h.Err()
}

// endWork returns why the hold has ended before the work of its Once, if it has. A later end is no loss.
func (h *Held) endWork() error {
	defer h.cancelNow()
	s := h.lock.client.session
	s.mu.Lock()
	defer s.mu.Unlock()
	s.step(protocol.Watch{Handle: h.handle, IsOn: false})
	h.hasReturned = true
	return h.state()
}

// cedeRelease ends the hold of a Once, so that a member may release it together with the result.
func (h *Held) cedeRelease() {
	defer h.cancelNow()
	s := h.lock.client.session
	s.mu.Lock()
	defer s.mu.Unlock()
	h.end(ErrReleased)
}

// The session calls the following methods with its mutex.

func (h *Held) state() error {
	if h.err == nil && h.released {
		return ErrReleased
	}
	return h.err
}

func (h *Held) isRunningJob() bool {
	return h.granted && !h.released && h.lock.role != loop
}

func (h *Held) grant(granted wire.Granted) {
	for _, want := range h.lock.wants {
		place := Place{Name: want.Name}
		for _, held := range granted.Places {
			if held.Name == want.Name {
				place.Slot, place.Floor = int(held.Slot), held.Floor
				h.key = cmp.Or(h.key, held.Key)
			}
		}
		h.Places = append(h.Places, place)
	}
	h.Token, h.Slot, h.Floor, h.granted = granted.Token, h.Places[0].Slot, h.Places[0].Floor, true
	h.obstacle = cmp.Or(granted.Obstacle, h.obstacle)
	close(h.settled)
}

// fail ends the wait. why is an error or a message of the server.
func (h *Held) fail(why any) {
	if !h.granted && h.err == nil {
		close(h.settled)
	}
	switch why := why.(type) {
	case wire.Busy:
		h.obstacle = &why.Obstacle
		h.end(h.busy())
	case wire.Refused:
		h.end(fromRefusal(h.lock.wants, why))
	case wire.Lost:
		err := fromLost(h.name(), why)
		if why.Cause == wire.CauseForced && !h.granted {
			err = fmt.Errorf("%w: %w", err, errDismissed)
		}
		h.end(err)
	default:
		h.end(why.(error))
	}
}

func (h *Held) end(err error) {
	if h.err == nil && !h.released {
		h.err = err
		h.cancelSoon(err)
		h.endDowngrade(err)
	}
}

// cancelSoon ends the context on another goroutine, because that visits every context that the work has derived, and
// calls methods of the application's parent context.
func (h *Held) cancelSoon(cause error) {
	if h.cause == nil {
		h.cause = cause
		go h.cancel(cause)
	}
}

func (h *Held) ask(ask Ask) {
	offer(h.asks, ask)
	if h.lock.yields {
		h.yielded = true
		h.cancelSoon(fmt.Errorf("%w by %q: %q", ErrAsked, ask.By, ask.Reason))
	}
}

func (h *Held) downgraded(refused *wire.Refused) {
	if refused == nil {
		h.endDowngrade(nil)
	} else {
		h.endDowngrade(fromRefusal(h.lock.wants, *refused))
	}
}

func (h *Held) endDowngrade(err error) {
	if h.downgrade == nil {
		return
	}
	select {
	case <-h.downgrade:
	default:
		h.downgradeErr = err
		close(h.downgrade)
	}
}
