package holdfast

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"holdfast.invalid/holdfast/internal/ledger"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	defaultAttempts = 3
	// The default wait allows assumedWork for each attempt, and two TTLs to notice its crash. It also allows for an
	// outage before the first attempt.
	assumedWork   = time.Hour
	assumedOutage = time.Minute
	// maxRetention is over a hundred years, and well below the longest lease.
	maxRetention = math.MaxUint32 * time.Second
	// With this value, waiters count as standbys and raise no alert.
	onceValue = "holdfast:once"
)

// The errors of [Once.Do]. Match them with [errors.Is].
var (
	// ErrExhausted means that all attempts for an id have failed or crashed. The work has not run in this call.
	ErrExhausted = ledger.ErrExhausted
	// ErrUnrecorded means that the work has succeeded, but its record may not show that. Another caller may repeat it.
	ErrUnrecorded = errors.New("holdfast: the work has succeeded, but may be repeated")
)

var errPanicked = errors.New("the work has panicked or ended its goroutine")

// A Once describes work that must succeed one time. Like a [Lock], it can be copied and shared, and wrong arguments
// are reported by [Once.Do].
type Once struct {
	lock    Lock
	id      string
	terms   ledger.Terms
	hasWait bool
	err     error
}

// An Attempt is the hold under which the work of a [Once] runs.
type Attempt struct {
	*Held
	// ID is the same in each attempt. Pass it to other systems, so that they can recognize a repetition.
	ID string
	// Number counts the attempts of all callers for this ID, from 1.
	Number int
}

// Done describes work that has succeeded.
type Done struct {
	// Ran means that this call did the work. Otherwise an earlier call did, in any process.
	Ran bool
	// Attempt is the number of the attempt that succeeded.
	Attempt int
}

// Once describes the work with this id, such as a date or the number of an invoice. All ids of a name take turns at
// the lock of that name. The record of an id is the key NAME.once/ID, which all libraries and holdfast lock share.
func (c *Client) Once(name, id string) Once {
	key, err := ledger.Key(name, id)
	if err != nil {
		err = invalid("%w", err)
	}
	return Once{
		lock:  c.describe(wire.Want{Name: name, Weight: 1, Limit: 1, Value: onceValue}),
		id:    id,
		terms: ledger.Terms{Key: key, Owner: c.config.Owner, Attempts: defaultAttempts, TTL: c.config.TTL},
		err:   err,
	}
}

// Attempts limits the attempts of all callers together. The default is 3, and 1 means at most once.
func (o Once) Attempts(limit int) Once {
	if limit < 1 || uint64(limit) > math.MaxUint32 {
		o.err = cmp.Or(o.err, invalid("the attempts are %d, but must be from 1 to %d", limit, uint32(math.MaxUint32)))
	}
	o.terms.Attempts = uint32(limit)
	return o
}

// Wait limits the wait for the lock, like [Lock.Wait]. The default is a little more than an hour for each attempt.
func (o Once) Wait(limit time.Duration) Once {
	o.lock = o.lock.Wait(limit)
	o.hasWait = true
	return o
}

// Retention deletes the record this long after the attempt, so that the id can run again. By default it stays.
func (o Once) Retention(retention time.Duration) Once {
	if retention <= 0 || retention > maxRetention {
		o.err = cmp.Or(o.err, invalid("the retention is %v, but must be positive and at most %v", retention, maxRetention))
	}
	o.terms.Retention = retention
	return o
}

// Do waits for the lock, and runs work unless the id has succeeded. It returns nil only if a success is recorded.
//
// A call makes at most one attempt. That fails if work returns an error or panics. It also fails if ctx ends, the lock is
// lost or the client is closed before work returns, because work may then have given up half way. Do passes the failure
// on like [Lock.Do], and the next caller makes the next attempt. Do can also fail with [ErrExhausted], and with
// [ErrBusy] or [ErrUnavailable] at the end of the wait.
//
// Once work has returned, Do ignores ctx, and tries to record the result for as long as the lock is held. After
// [ErrUnrecorded], or a crash at that moment, the work can run again.
func (o Once) Do(ctx context.Context, work func(ctx context.Context, a *Attempt) error) (Done, error) {
	if o.err != nil {
		return Done{}, o.err
	}
	r, err := o.begin(ctx)
	if err != nil {
		return Done{}, err
	}
	// A loss after the result is recorded changes nothing.
	defer r.held.Release()
	done := Done{Ran: r.ledger.HasStarted, Attempt: int(r.ledger.Record.Attempt)}
	if !done.Ran {
		return done, nil
	}
	err = r.attempt(context.WithoutCancel(ctx), func() error {
		err := work(r.held.Context(), &Attempt{Held: r.held, ID: o.id, Number: done.Attempt})
		return cmp.Or(err, ctx.Err())
	})
	if err != nil {
		return Done{}, err
	}
	return done, nil
}

// begin returns a holder that has recorded its start, or has found a success. It queues again after a loss.
func (o Once) begin(ctx context.Context) (*recorder, error) {
	if !o.hasWait {
		o.lock.wait = defaultWait(o.terms.Attempts, o.terms.TTL)
	}
	refused := refusals{events: &o.lock.client.session.events, key: o.terms.Key}
	wait, began := o.lock.wait, libraryTime()
	for {
		r, err := o.start(ctx)
		switch {
		case errors.Is(err, ErrLost), errors.Is(err, ErrStale):
			err = fmt.Errorf("%w: the work has not begun within the wait: %v", ErrUnavailable, err)
		case errors.Is(err, ErrUnavailable):
		case errors.Is(err, errAlarm) && refused.tolerates(err):
		default:
			return r, err
		}
		o.lock.wait = wait - (libraryTime() - began) - overloadPause
		if o.lock.wait <= 0 {
			return nil, err
		}
		if err := pauseFor(ctx, overloadPause); err != nil {
			return nil, err
		}
	}
}

// start is one round of begin. After an error it holds nothing.
func (o *Once) start(ctx context.Context) (*recorder, error) {
	held, err := o.lock.acquire(ctx, ctx)
	if err != nil {
		return nil, err
	}
	r := &recorder{held: held, ledger: ledger.New(o.terms, held.Token), events: &o.lock.client.session.events}
	err = r.settle(held.Context())
	if err == nil && !r.ledger.HasStarted {
		return r, nil
	}
	// After an outage, the start may be confirmed before a renewal is. The work would then be stopped at once.
	for err == nil && held.Valid() && !o.lock.client.session.isFresh() {
		held.Progress()
		err = pauseFor(ctx, overloadPause)
	}
	if err = cmp.Or(ctx.Err(), held.Err(), err); err != nil {
		o.terms.Unused = append(o.terms.Unused, held.Token)
		held.Release()
		return nil, err
	}
	return r, nil
}

func defaultWait(attempts uint32, ttl time.Duration) time.Duration {
	each := assumedWork + 2*ttl
	if time.Duration(attempts) >= (forever-assumedOutage)/each {
		return forever
	}
	return time.Duration(attempts)*each + assumedOutage
}
