package holdfast

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	maxNames = 16
	// maxRequestBytes bounds the names and values of one request, below the size at which a member ends the stream.
	maxRequestBytes = 1 << 20
	// overloadPause is how long a loop waits after a member has refused it for overload or an alarm.
	overloadPause = 250 * time.Millisecond
	// restartPause keeps work that ends at once from loading the cluster.
	restartPause = time.Second
	forever      = time.Duration(math.MaxInt64)
)

// A role decides whether a long wait is logged, and whether a drain lets the work finish.
type role int

const (
	plainLock role = iota
	onceLock
	// A loop is a candidacy, a shard or a membership.
	loop
)

// Work runs under a lock. It must return soon after ctx ends.
type Work func(ctx context.Context, h *Held) error

// A Lock describes what to acquire. It holds nothing itself, so it can be copied, kept and used by many goroutines.
// Wrong arguments are reported by [Lock.Do] and [Lock.Acquire], as [ErrInvalid].
type Lock struct {
	client *Client
	wants  []wire.Want
	wait   time.Duration
	role   role
	label  string
	// caller is set for the requests of a plainLock.
	caller callSite
	// yields is set for candidates, which step back when they are asked to.
	yields bool
	// hasDefaultWait means that the application has not limited the wait of a Once.
	hasDefaultWait bool
	// unwatched is set for holds that begin without work of the application.
	unwatched bool
	err       error
}

// Lock describes an exclusive lock. It shares its queue with the read locks and semaphores of that name, and with
// etcd's Lock service and clientv3's concurrency package. It does not exclude the RWMutex of clientv3's recipes.
func (c *Client) Lock(name string) Lock {
	return c.describe(wire.Want{Name: name, Weight: 1, Limit: 1})
}

// ReadLock describes a lock that is shared with other readers. A reader waits behind a waiting writer.
func (c *Client) ReadLock(name string) Lock {
	return c.describe(wire.Want{Name: name, Weight: 1, Limit: wire.ReadLimit})
}

// Semaphore describes one of limit permits. If clients disagree on the limit, that of each holder is respected.
func (c *Client) Semaphore(name string, limit int) Lock {
	l := c.describe(wire.Want{Name: name, Weight: 1, Limit: uint32(limit)})
	if limit < 1 || uint64(limit) > wire.ReadLimit {
		l.err = invalid("the limit of %q is %d, but must be from 1 to %d", name, limit, uint32(wire.ReadLimit))
	}
	return l
}

// All describes up to 16 locks with distinct names, which are granted together and with one token. Such requests
// cannot deadlock each other. The loss of one name cancels the work. The shortest wait of the locks applies,
// and their first label.
//
// A request occupies its free names while it waits for the others. So it can deadlock with a caller that nests locks of
// the same names, even in sorted order.
func (c *Client) All(locks ...Lock) Lock {
	all := c.describe()
	for _, l := range locks {
		all.wants, all.wait, all.err = append(all.wants, l.wants...), min(all.wait, l.wait), cmp.Or(all.err, l.err)
		all.label = cmp.Or(all.label, l.label)
	}
	return all
}

func (c *Client) describe(wants ...wire.Want) Lock {
	return Lock{client: c, wants: wants, wait: forever}
}

// Weight returns a semaphore that takes this many permits at once.
func (l Lock) Weight(weight int) Lock {
	if len(l.wants) != 1 || weight < 1 || uint64(weight) > uint64(l.wants[0].Limit) {
		l.err = cmp.Or(l.err, invalid("a weight of %d needs one semaphore, and must be from 1 to its limit", weight))
		return l
	}
	l.wants = slices.Clone(l.wants)
	l.wants[0].Weight = uint32(weight)
	return l
}

// Label returns a lock whose requests have a label of at most 256 bytes of UTF-8, such as a trace id or an order. It appears
// beside [Config.Owner]: in the errors and warnings of waiters, in holdfast locks show and history, and in the web UI. Every
// user who may read the lock sees it. [Config.OnLock] can label all requests in one place.
func (l Lock) Label(label string) Lock {
	l.label = label
	return l
}

// Wait returns a lock that waits for at most limit, and then fails with [ErrBusy], or with [ErrUnavailable] during
// an outage. Unlike a deadline of the context, this does not limit the work, and its error names the holder. Without Wait,
// a lock waits for as long as its context lasts, also through outages, and logs a warning after 30 s. A limit of 0 or less
// is [Lock.Try].
func (l Lock) Wait(limit time.Duration) Lock {
	l.wait = max(limit, 0)
	return l
}

// Try returns a lock that fails with [ErrBusy] unless it is free. Without a response from the cluster, it fails with
// [ErrUnavailable] after [Config.Timeout]. Its release is awaited for up to 3 s, so that the next try can succeed.
func (l Lock) Try() Lock {
	return l.Wait(0)
}

// Do acquires the lock, runs work, and releases the lock when work returns or panics.
//
// The context of work ends with ctx, when the lock is lost, and when the client is closed. Do returns the error of
// work. If the lock was lost before work returned, it returns an [ErrLost] too, even if work returned nil.
func (l Lock) Do(ctx context.Context, work Work) error {
	l.caller = findCaller()
	held, err := l.acquire(ctx, ctx)
	if err != nil {
		return err
	}
	return held.run(work)
}

// Acquire acquires the lock for work that does not fit into one function. ctx limits only the wait. The caller must
// work under [Held.Context], and call [Held.Release] when the work has stopped, also after a loss.
func (l Lock) Acquire(ctx context.Context) (*Held, error) {
	l.caller = findCaller()
	return l.acquire(ctx, context.WithoutCancel(ctx))
}

// acquire waits while ctx lasts, and derives the context of the hold from parent.
func (l Lock) acquire(ctx, parent context.Context) (*Held, error) {
	if err := cmp.Or(l.check(), ctx.Err(), l.checkReentry(ctx)); err != nil {
		return nil, err
	}
	if l.client.config.OnLock != nil {
		return l.acquireObserved(ctx, parent)
	}
	held := newHeld(parent, l)
	if err := held.request(ctx); err != nil {
		return nil, err
	}
	return held, nil
}

// request waits for the grant. After an error, the request has been withdrawn.
func (h *Held) request(ctx context.Context) error {
	s, l := h.lock.client.session, &h.lock
	waiter := waiter{held: h, beganAt: time.Now()}
	s.mu.Lock()
	if s.refuses(*l, h.outer) {
		h.fail(ErrClosed)
	} else {
		s.lastHandle++
		h.handle = s.lastHandle
		s.holds[h.handle] = h
		s.step(protocol.Acquire{
			Handle:  h.handle,
			Wants:   l.wants,
			Label:   l.label,
			Kind:    l.kind(),
			Explain: l.hasShortWait() || h.observer != nil,
			Try:     l.wait == 0,
			Yield:   l.yields,
			Watched: !l.unwatched,
		})
	}
	s.mu.Unlock()

	why := waiter.wait(ctx)
	cancelled := ctx.Err()

	s.mu.Lock()
	defer s.mu.Unlock()
	if h.granted {
		// The process may have been paused since the grant.
		s.step(protocol.Tick{})
		why = nil
	}
	if why = cmp.Or(cancelled, h.err, why); why != nil {
		s.abandon(h, why)
	}
	return why
}

func (l Lock) kind() wire.Kind {
	switch {
	case l.yields:
		return wire.KindElection
	case l.role == onceLock:
		return wire.KindOnce
	}
	return wire.KindLock
}

func (l Lock) check() error {
	if l.err != nil {
		return l.err
	}
	if len(l.wants) < 1 || len(l.wants) > maxNames {
		return invalid("a request has %d names, but needs 1 to %d", len(l.wants), maxNames)
	}
	size := 0
	for i, want := range l.wants {
		if size += len(want.Name) + len(want.Value); size > maxRequestBytes {
			return invalid("the names and values of a request have more than %d bytes", maxRequestBytes)
		}
		if want.Name == "" {
			return invalid("the name is empty")
		}
		if slices.ContainsFunc(l.wants[:i], func(earlier wire.Want) bool { return earlier.Name == want.Name }) {
			return invalid("%q is named twice", want.Name)
		}
	}
	return checkLabel(l.label)
}

// repeat is Do, but starts again whenever the wait or the work was interrupted by the cluster, or by an outage.
func (l Lock) repeat(ctx context.Context, work Work) error {
	l.role = loop
	for {
		held, err := l.acquire(ctx, ctx)
		switch {
		case err == nil:
			switch err := held.run(work); {
			case held.interrupted():
			case errors.Is(err, ErrUnavailable):
				const text = "an outage has ended the work, which runs again when it has its lock back"
				l.client.session.events.warn("disconnected", text, "lock", held.name(), "error", err)
				rpc.Pause(ctx, restartPause)
			default:
				return err
			}
		case errors.Is(err, ErrUnavailable), errors.Is(err, errAlarm):
			rpc.Pause(ctx, overloadPause)
		case !errors.Is(err, ErrLost):
			return err
		}
	}
}
