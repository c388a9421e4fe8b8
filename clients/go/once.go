package holdfast

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	defaultAttempts = 3
	// The default wait allows assumedWork for each attempt, and two TTLs to notice its crash. It also allows for an
	// outage before the first attempt.
	assumedWork   = time.Hour
	assumedOutage = time.Minute
	// maxDuration limits a retention or a pause. It is over a hundred years, and well below the longest lease.
	maxDuration = math.MaxUint32 * time.Second
	// lastMoment remains of a wait that has run out. 0 would be a try, which has a longer time limit.
	lastMoment = time.Millisecond
	// With this value, waiters count as standbys and raise no alert, even before cluster version 7.
	onceValue = "holdfast:once"
)

// The errors of [Once.Do]. Match them with [errors.Is].
var (
	// ErrExhausted means that all attempts for an id have failed or crashed. The work has not run in this call.
	ErrExhausted = errors.New("holdfast: no attempt is left")
	// ErrUnrecorded means that the work has succeeded, but its record may not show that. Another caller may repeat it.
	ErrUnrecorded = errors.New("holdfast: the work has succeeded, but may be repeated")
)

var errPanicked = errors.New("the work has panicked or ended its goroutine")

// A Once describes work that must succeed one time. Like a [Lock], it can be copied and shared, and wrong arguments
// are reported by [Once.Do].
type Once struct {
	lock        Lock
	terms       wire.Attempt
	retryPause  time.Duration
	isUnlimited bool
	err         error
}

// An Attempt is the hold under which the work of a [Once] runs.
type Attempt struct {
	*Held
	// ID is the same in each attempt. Pass it to other systems, so that they can recognize a repetition.
	ID string
	// Number counts the attempts of all callers for this ID, from 1.
	Number int
}

// SetDetail sets the text that is recorded if this attempt fails, instead of the error's type. holdfast runs shows its
// first 256 bytes, and backups keep them.
func (a *Attempt) SetDetail(text string) {
	a.detail.Store(&text)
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
	lock := c.describe(wire.Want{Name: name, Weight: 1, Limit: 1, Value: onceValue})
	lock.role, lock.unwatched, lock.hasDefaultWait = onceLock, true, true
	// The member checks the name and the id.
	return Once{lock: lock, terms: wire.Attempt{Name: name, ID: id, Attempts: defaultAttempts}}
}

// Attempts limits the attempts of all callers together. The default is 3, and 1 means at most once.
func (o Once) Attempts(limit int) Once {
	if limit < 1 || uint64(limit) > math.MaxUint32 {
		o.err = cmp.Or(o.err, invalid("the attempts are %d, but must be from 1 to %d", limit, uint32(math.MaxUint32)))
	}
	o.terms.Attempts, o.isUnlimited = uint32(limit), false
	return o
}

// UnlimitedAttempts lets every caller try, however many attempts have failed. The default wait is that of three attempts.
func (o Once) UnlimitedAttempts() Once {
	o.terms.Attempts, o.isUnlimited = math.MaxUint32, true
	return o
}

// RetryPause tries again after an error of the work: the call keeps the lock for pause, and then queues behind the other
// callers. When no further attempt can begin, it returns the latest such error. By default it makes one attempt.
func (o Once) RetryPause(pause time.Duration) Once {
	if pause <= 0 || pause > maxDuration {
		o.err = cmp.Or(o.err, invalid("the retry pause is %v, but must be positive and at most %v", pause, maxDuration))
	}
	o.retryPause = pause
	return o
}

// Wait limits the wait for the lock, like [Lock.Wait], and counts again for the record of the result.
// The default is a little more than an hour for each attempt.
func (o Once) Wait(limit time.Duration) Once {
	o.lock = o.lock.Wait(limit)
	o.lock.hasDefaultWait = false
	return o
}

// Label labels the requests for the lock, like [Lock.Label].
func (o Once) Label(label string) Once {
	o.lock = o.lock.Label(label)
	return o
}

// Retention deletes the record this long after the attempt, so that the id can run again. By default it stays.
func (o Once) Retention(retention time.Duration) Once {
	if retention <= 0 || retention > maxDuration {
		o.err = cmp.Or(o.err, invalid("the retention is %v, but must be positive and at most %v", retention, maxDuration))
	}
	o.terms.Retention = retention
	return o
}

// Do waits for the lock, and runs work unless the id has succeeded. It returns nil only if a success is recorded.
//
// An attempt fails if work returns an error or panics. It also fails if ctx ends, the lock is
// lost or a close stops it before work returns, because work may then have given up half way. Do passes the failure
// on like [Lock.Do], and the next caller makes the next attempt. Do can also fail with [ErrExhausted], and with
// [ErrBusy] or [ErrUnavailable] at the end of the wait. A call that is stopped before work begins uses no attempt.
//
// A full store ends the call with [ErrRefused]: at the end of the wait with [Once.Wait] or [Once.RetryPause], and
// otherwise after a minute.
//
// Once work has returned, Do ignores ctx, and offers the result until the cluster accepts or fences it. Only a further
// wait or [Client.Close] ends that. After [ErrUnrecorded], or a crash at that moment, the work can run again.
// Work that calls [os.Exit] has crashed too, whatever its code. The next attempt logs a warning about any crash.
func (o Once) Do(ctx context.Context, work func(ctx context.Context, a *Attempt) error) (Done, error) {
	if err := cmp.Or(o.err, o.lock.check()); err != nil {
		return Done{}, err
	}
	if o.lock.hasDefaultWait {
		o.lock.wait = o.defaultWait(o.lock.client.session.ttl())
	}
	call := onceCall{Once: o, deadline: deadlineIn(o.lock.wait)}
	if !o.lock.hasDefaultWait || o.retryPause > 0 {
		call.patientUntil = call.deadline
	}
	var failure error
	for {
		r, done, err := call.admit(ctx)
		// Callers take the error of a wait to mean that no work has run.
		if failure != nil && err != nil && ctx.Err() == nil && !errors.Is(err, ErrClosed) {
			return Done{}, failure
		}
		if !done.Ran {
			return done, err
		}
		again, err := call.run(ctx, r, work)
		if err == nil {
			return done, nil
		}
		if failure = err; !again {
			return Done{}, failure
		}
	}
}

// A onceCall is one call of [Once.Do].
type onceCall struct {
	Once
	// deadline is the end of the wait, on the library's clock.
	deadline time.Duration
	// patientUntil is the deadline if the call outlasts a full store for its whole wait, and otherwise 0.
	patientUntil time.Duration
}

// admit waits until the id has succeeded, or the start of an attempt is recorded. Only then does it return a holder.
func (o onceCall) admit(ctx context.Context) (*recorder, Done, error) {
	if attempt, err := o.findSuccess(ctx); attempt != 0 || err != nil {
		return nil, Done{Attempt: int(attempt)}, err
	}
	r, err := o.begin(ctx)
	if err != nil {
		return nil, Done{}, err
	}
	done := Done{Ran: r.hasStarted, Attempt: int(r.request.Number)}
	if !done.Ran {
		r.held.Release()
		return nil, done, nil
	}
	return r, done, nil
}

// findSuccess looks for a success without the lock, through outages within the wait. Unless it returns the attempt that
// has succeeded, the caller queues, and meets any refusal or outage again there. A try has the time of only one call.
func (o onceCall) findSuccess(ctx context.Context) (uint32, error) {
	ctx, cancel := context.WithTimeout(ctx, max(cmp.Or(o.waitLeft(), forever), minAnswer))
	defer cancel()
	for !o.isRefused(ctx) {
		response, err := o.lock.client.call(ctx, rpc.Call{Method: wire.BeginMethod, Request: o.terms.Encode(), IsIdempotent: true})
		switch {
		case err == nil:
			begun, err := wire.DecodeBegun(response)
			if err != nil || begun.Verdict != wire.Done {
				return 0, err
			}
			return begun.Attempt, nil
		case errors.Is(err, ErrInvalid), errors.Is(err, ErrUnsupported):
			return 0, err
		case errors.Is(err, ErrUnavailable) && o.lock.wait == 0:
			return 0, err
		case !errors.Is(err, ErrUnavailable), rpc.Pause(ctx, overloadPause) != nil:
			return 0, nil
		}
	}
	return 0, ErrClosed
}

// isRefused reports whether a close keeps this call from beginning its work.
func (o onceCall) isRefused(ctx context.Context) bool {
	s, outer := o.lock.client.session, heldBy(ctx)
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.refuses(o.lock, outer)
}

// run makes an attempt, pauses if another may follow, and releases the lock. It reports whether to queue again.
func (o onceCall) run(ctx context.Context, r *recorder, work func(context.Context, *Attempt) error) (bool, error) {
	// A loss after the result is recorded changes nothing.
	defer r.held.Release()
	number := r.request.Number
	mayPause := o.retryPause > 0 && number < o.terms.Attempts
	err := r.attempt(context.WithoutCancel(ctx), o.lock.wait, mayPause, func() error {
		err := work(r.held.Context(), &Attempt{Held: r.held, ID: o.terms.ID, Number: int(number)})
		return cmp.Or(err, ctx.Err())
	})
	if err == nil || !r.isRecorded || !mayPause {
		return false, err
	}
	pausing, endPause := context.WithCancel(ctx)
	defer endPause()
	defer context.AfterFunc(o.lock.client.closing, endPause)()
	r.idle(pausing, min(deadlineIn(o.retryPause), o.deadline), forever)
	isStopped := ctx.Err() != nil || o.lock.client.closing.Err() != nil
	return !isStopped && libraryTime() < o.deadline, withEnd(err, ctx.Err())
}

func (o onceCall) waitLeft() time.Duration {
	return min(max(o.deadline-libraryTime(), lastMoment), o.lock.wait)
}

// begin returns a holder that has recorded its start, or has found a success. It queues again after a loss.
func (o onceCall) begin(ctx context.Context) (*recorder, error) {
	refused := refusals{events: &o.lock.client.session.events, key: recordKey(o.terms), until: o.patientUntil}
	for {
		r, err := o.start(ctx)
		switch {
		case errors.Is(err, errDismissed):
			return nil, err
		case errors.Is(err, ErrLost), errors.Is(err, ErrStale):
			err = fmt.Errorf("%w: the work has not begun within the wait: %v", ErrUnavailable, err)
			refused.pause = 0
		case errors.Is(err, ErrUnavailable):
		case errors.Is(err, errAlarm) && refused.tolerates(err):
		default:
			return r, err
		}
		if o.waitLeft() <= overloadPause {
			return nil, err
		}
		// The last try needs time for its answer.
		select {
		case <-time.After(min(refused.nextPause(), o.waitLeft()-overloadPause)):
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-o.lock.client.stopping.Done():
			return nil, ErrClosed
		}
	}
}

// start is one round of begin. After an error it holds nothing.
func (o *onceCall) start(ctx context.Context) (*recorder, error) {
	held, err := o.lock.Wait(o.waitLeft()).acquire(ctx, ctx)
	if err != nil {
		return nil, err
	}
	r := &recorder{held: held, request: o.terms, events: &o.lock.client.session.events}
	r.request.Lease, r.request.Token = held.lease, held.Token
	if err := r.start(ctx, o.patientUntil); err != nil {
		o.terms.Unused = append(o.terms.Unused, held.Token)
		held.Release()
		return nil, err
	}
	return r, nil
}

func (o Once) defaultWait(ttl time.Duration) time.Duration {
	attempts, each := o.terms.Attempts, assumedWork+2*ttl+o.retryPause
	if o.isUnlimited {
		attempts = defaultAttempts
	}
	if time.Duration(attempts) >= (forever-assumedOutage)/each {
		return forever
	}
	return time.Duration(attempts)*each + assumedOutage
}
