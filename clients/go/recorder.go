package holdfast

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"time"

	"holdfast.invalid/holdfast/internal/ledger"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// Before the work, refusals are repeated for refusalTime, unless the caller has chosen to wait longer.
	refusalTime = time.Minute
	// The pause after a refusal doubles up to maxRefusalPause, because an alarm can last for hours.
	maxRefusalPause = 2 * time.Second
	// An outage delays a cancellation or a close by at most maxTakeBack. The unused start then stays.
	maxTakeBack = 5 * time.Second
	// checkInterval is how often a caller without work reads the clock and satisfies the watchdog.
	checkInterval = 100 * time.Millisecond
)

// A recorder performs the steps of a ledger. One goroutine uses it at a time.
type recorder struct {
	held   *Held
	ledger *ledger.Ledger
	events *events
	// hasResult means that the work has ended, so that giving up would repeat it. Then isRecorded can follow.
	hasResult, isRecorded bool
	// trouble is the latest error after which a step was repeated.
	trouble error
}

// start records a start, or finds a success. If ctx ends or the client is closed meanwhile, it takes the start back.
func (r *recorder) start(ctx context.Context, patientUntil time.Duration) error {
	lasting, cancel := r.outlastStop()
	defer cancel()
	// An abandoned write could arrive after the read of takeBack.
	err := r.settle(r.held.Context(), lasting, patientUntil)
	if err == nil && !r.ledger.HasStarted {
		return nil
	}
	// After an outage, the start may be confirmed before a renewal is. The work would then be stopped at once.
	for err == nil && r.held.Valid() && !r.held.lock.client.session.isFresh() {
		r.held.Progress()
		err = pauseFor(ctx, overloadPause)
	}
	ended := cmp.Or(ctx.Err(), r.held.beginWork())
	if ended != nil && !errors.Is(ended, ErrLost) && r.ledger.Start != "" {
		if err := r.takeBack(lasting); err != nil {
			err = cmp.Or(context.Cause(lasting), err)
			r.events.warn("unrecorded", "an attempt without work may stay counted", "key", r.ledger.Key, "error", err)
		}
	}
	return cmp.Or(ended, err)
}

// outlastStop returns a context that ends at a loss, but leaves time for takeBack after a cancellation or a close.
func (r *recorder) outlastStop() (context.Context, context.CancelFunc) {
	lasting, cancel := context.WithCancelCause(context.WithoutCancel(r.held.ctx))
	unregister := context.AfterFunc(r.held.ctx, func() {
		defer cancel(ErrUnavailable)
		if c := r.held.lock.client; !errors.Is(r.held.Err(), ErrLost) {
			// A closing client must not wait in vain for this.
			r.idle(lasting, deadlineIn(maxTakeBack), c.session.grace()+c.config.Timeout/2)
		}
	})
	return lasting, func() {
		unregister()
		cancel(nil)
	}
}

// takeBack undoes the start, if that was written.
func (r *recorder) takeBack(ctx context.Context) error {
	for {
		value, revision, err := r.get(ctx)
		write, isStored := r.ledger.Undo(value, revision)
		if err == nil && isStored {
			var applied bool
			applied, _, err = r.replace(ctx, write)
			value, isStored = write.Value, !applied
		}
		switch {
		case err == nil && !isStored:
			if value == "" {
				r.revoke(ctx, r.ledger.Lease)
			}
			return nil
		case err != nil && !errors.Is(err, ErrUnavailable):
			return err
		}
		if err := pauseFor(ctx, overloadPause); err != nil {
			return err
		}
	}
}

// attempt runs work after a confirmed start, and records how it has ended. A panic continues afterwards. wait is the
// whole wait of the call, which counts again for the result.
func (r *recorder) attempt(ctx context.Context, wait time.Duration, work func() error) (err error) {
	stopRenewing := r.startRenewing(ctx)
	err = errPanicked
	defer func() {
		ended := r.held.endWork()
		err = withEnd(err, ended)
		r.held.hasSucceeded.Store(err == nil)
		stopRenewing()
		if ended != nil && !errors.Is(ended, ErrClosed) {
			// An attempt that has lost its lock has no result.
			return
		}
		if failure := r.finish(ctx, wait, err); failure != nil {
			r.held.endOffer(failure)
			if err == nil {
				// The cause is not wrapped, because callers take ErrUnavailable to mean that no work has run.
				err = fmt.Errorf("%w: its record %q is not confirmed: %v", ErrUnrecorded, r.ledger.Key, failure)
			}
		}
	}()
	r.held.Progress()
	return work()
}

func (r *recorder) finish(ctx context.Context, wait time.Duration, failure error) error {
	firstLease := r.ledger.Lease
	r.ledger.Finish(r.describe(failure), time.Now())
	r.hasResult = true
	r.held.beginOffer(r.ledger.Key)
	// However short the wait is, a result outlasts what a start does: an outage of a TTL, and then an alarm.
	deadline := deadlineIn(max(wait, r.ledger.TTL+refusalTime))
	ctx, giveUp := context.WithCancel(ctx)
	defer giveUp()
	go func() {
		defer giveUp()
		c := r.held.lock.client
		r.idle(ctx, deadline, c.session.grace()+c.config.Timeout)
	}()
	if err := r.settle(ctx, ctx, deadline); errors.Is(err, context.Canceled) {
		return cmp.Or(r.trouble, ErrUnavailable)
	} else if err != nil {
		return err
	}
	r.isRecorded = true
	r.held.endOffer(nil)
	r.revoke(ctx, firstLease)
	return nil
}

// describe returns what the record says of a failure. An error's text can have a password, so that is never stored.
func (r *recorder) describe(failure error) string {
	if failure == nil {
		return ""
	}
	if detail := r.held.detail.Load(); detail != nil && *detail != "" {
		return *detail
	}
	for _, stop := range []error{errPanicked, ErrClosed, context.Canceled, context.DeadlineExceeded} {
		if errors.Is(failure, stop) {
			return stop.Error()
		}
	}
	// The type of a wrapper from fmt.Errorf says nothing.
	for fmt.Sprintf("%T", failure) == "*fmt.wrapError" && errors.Unwrap(failure) != nil {
		failure = errors.Unwrap(failure)
	}
	return fmt.Sprintf("%T", failure)
}

func (h *Held) beginOffer(key string) {
	s := h.lock.client.session
	s.mu.Lock()
	defer s.mu.Unlock()
	h.offeredKey = key
}

// endOffer logs a failure, unless a close has done so.
func (h *Held) endOffer(failure error) {
	s := h.lock.client.session
	s.mu.Lock()
	defer s.mu.Unlock()
	if failure != nil {
		h.reportUnrecorded(failure)
	}
	h.offeredKey = ""
}

// reportUnrecorded logs the result that is being offered, once. It needs mu.
func (h *Held) reportUnrecorded(cause error) {
	if h.offeredKey != "" {
		h.lock.client.session.events.report(slog.LevelError, "unrecorded", "cannot record a result", "key", h.offeredKey, "error", cause)
		h.offeredKey = ""
	}
}

// revoke ends a lease that no record has. 0 is none.
func (r *recorder) revoke(ctx context.Context, lease int64) {
	if lease == 0 {
		return
	}
	revoke := rpc.Call{Method: wire.LeaseRevokeMethod, Request: wire.EncodeLease(lease), Check: r.check}
	if _, _, err := r.held.call(ctx, revoke); err != nil {
		r.events.note(slog.LevelInfo, "unrevoked", "an unused lease is left to expire", "key", r.ledger.Key, "error", err)
	}
}

// idle satisfies the watchdog until ctx ends, the deadline has come, or the client has been stopping for afterClose.
// It may run beside the other methods.
func (r *recorder) idle(ctx context.Context, deadline, afterClose time.Duration) {
	for libraryTime() < deadline && pauseFor(ctx, checkInterval) == nil {
		r.held.Progress()
		if r.held.lock.client.stopping.Err() != nil {
			deadline = min(deadline, deadlineIn(afterClose))
		}
	}
}

// settle performs steps until the ledger has no more, or ctx ends. A write in flight ends only with writeCtx. It outlasts
// outages, and the refusals of an alarm. A result outlasts every refusal but that of its fence.
func (r *recorder) settle(ctx, writeCtx context.Context, patientUntil time.Duration) error {
	refused := refusals{events: r.events, key: r.ledger.Key, until: patientUntil}
	for step := r.ledger.Next(); step != nil; step = r.ledger.Next() {
		if err := ctx.Err(); err != nil {
			return err
		}
		// The watchdog is meant for the work.
		r.held.Progress()
		err := r.perform(ctx, writeCtx, step)
		if errors.Is(err, ErrDenied) {
			err = fmt.Errorf("%w: the user needs readwrite on the prefix %q", err, r.held.name()+".once/")
		}
		var failure *rpc.Error
		switch {
		case err == nil:
		case errors.As(err, &failure) && failure.LeaseEnded():
			r.ledger.LeaseEnded()
		case errors.Is(err, ErrStale):
			return err
		case errors.Is(err, ErrUnavailable), failure != nil && (r.hasResult || failure.Alarm()) && refused.tolerates(err):
			r.trouble = err
			pause := refused.nextPause()
			// A result does not back off, because a crash meanwhile would repeat its work.
			if r.hasResult {
				pause = overloadPause
			}
			r.idle(ctx, deadlineIn(pause), forever)
		default:
			return err
		}
	}
	return nil
}

func (r *recorder) check() error {
	return r.held.checkToken(r.hasResult)
}

func (r *recorder) perform(ctx, writeCtx context.Context, step ledger.Step) error {
	switch step := step.(type) {
	case ledger.Grant:
		return r.grant(writeCtx, step)
	case ledger.Write:
		return r.write(writeCtx, step)
	default:
		return r.read(ctx)
	}
}

func (r *recorder) get(ctx context.Context) (value string, revision int64, err error) {
	response, err := r.held.fenced(ctx, rpc.Call{Method: wire.TxnMethod, Request: wire.EncodeGet(r.ledger.Key), ReadOnly: true, Check: r.check})
	if err != nil {
		return "", 0, err
	}
	return wire.DecodeRecord(response)
}

func (r *recorder) read(ctx context.Context) error {
	value, revision, err := r.get(ctx)
	if err != nil {
		return err
	}
	err = r.ledger.Found(value, revision, time.Now())
	if err != nil && !errors.Is(err, ErrExhausted) {
		return invalid("%w", err)
	}
	r.reportCrash()
	return err
}

// reportCrash logs what the process of a crashed attempt could not. This one may end in the same way, so it waits for
// the logger.
func (r *recorder) reportCrash() {
	last := r.ledger.Crashed
	if last == nil {
		return
	}
	r.ledger.Crashed = nil
	const text = "the work is repeated, because an attempt has recorded no result: " +
		"it has crashed, lost its lock, or ended its process during the work"
	r.events.warn("crashed", text, "key", r.ledger.Key, "attempt", last.Attempt, "owner", last.Owner)
	r.events.flush()
}

func (r *recorder) grant(ctx context.Context, step ledger.Grant) error {
	response, _, err := r.held.call(ctx, rpc.Call{Method: wire.LeaseGrantMethod, Request: wire.EncodeLeaseGrant(step.TTL), Check: r.check})
	if err != nil {
		return err
	}
	lease, _, err := wire.DecodeLease(response)
	if err == nil {
		r.ledger.Granted(lease)
	}
	return err
}

func (r *recorder) replace(ctx context.Context, step ledger.Write) (applied bool, revision int64, err error) {
	request := wire.EncodeReplace(r.ledger.Key, step.Value, step.Revision, step.Lease)
	response, err := r.held.fenced(ctx, rpc.Call{Method: wire.TxnMethod, Request: request, Check: r.check})
	if err != nil {
		return false, 0, err
	}
	return wire.DecodeReplace(response)
}

func (r *recorder) write(ctx context.Context, step ledger.Write) error {
	applied, revision, err := r.replace(ctx, step)
	if err != nil {
		return err
	}
	if applied {
		r.ledger.Written(revision)
	} else {
		r.ledger.Conflict()
	}
	return nil
}

// startRenewing keeps the lease of the start, if it has one. The caller must not use the ledger before stop returns.
func (r *recorder) startRenewing(ctx context.Context) (stop func()) {
	if r.ledger.Lease == 0 {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		for pause := r.ledger.TTL; pauseFor(ctx, pause) == nil; {
			pause = r.ledger.TTL
			switch err := r.renew(ctx); {
			case ctx.Err() != nil, errors.Is(err, ErrStale):
				return
			case errors.Is(err, ErrUnavailable):
				pause = overloadPause
			case err != nil:
				r.events.warn("refused", "cannot renew the lease of a record", "key", r.ledger.Key, "error", err)
			}
		}
	}()
	return func() {
		cancel()
		<-stopped
	}
}

func (r *recorder) renew(ctx context.Context) error {
	// A renewal can be repeated like a read.
	call := rpc.Call{Method: wire.LeaseKeepAliveMethod, Request: wire.EncodeLease(r.ledger.Lease), ReadOnly: true}
	response, _, err := r.held.call(ctx, call)
	if err != nil {
		return err
	}
	_, alive, err := wire.DecodeLease(response)
	if err != nil {
		return err
	}
	if !alive {
		r.ledger.LeaseEnded()
	}
	return r.settle(ctx, ctx, 0)
}

// refusals logs, paces and limits a series of refusals: to refusalTime, or to the time until if that is later.
type refusals struct {
	events *events
	key    string
	// pause is 0 before a series.
	until, pause time.Duration
}

// tolerates reports whether the refused call should be repeated.
func (r *refusals) tolerates(err error) bool {
	if r.pause == 0 {
		r.until = max(r.until, deadlineIn(refusalTime))
		r.events.warn("refused", "the cluster refuses a call; trying again", "key", r.key, "error", err)
	}
	r.pause = min(max(2*r.pause, overloadPause), maxRefusalPause)
	return libraryTime() < r.until
}

// nextPause has jitter, because the callers of a period begin together.
func (r *refusals) nextPause() time.Duration {
	pause := max(r.pause, overloadPause)
	return pause - rand.N(pause/2)
}

// deadlineIn returns a time on the library's clock, without overflow.
func deadlineIn(length time.Duration) time.Duration {
	now := libraryTime()
	return now + min(length, forever-now)
}

// pauseFor returns the error of ctx, as soon as there is one.
func pauseFor(ctx context.Context, length time.Duration) error {
	select {
	case <-time.After(length):
	case <-ctx.Done():
	}
	return ctx.Err()
}
