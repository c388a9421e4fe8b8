package holdfast

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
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
	// checkInterval is how often a caller without work reads the clock, which may have jumped.
	checkInterval = 100 * time.Millisecond
	// maxDetailBytes is more than a record keeps, and far less than a request may have.
	maxDetailBytes = 1 << 10
)

// A recorder makes the calls with which a member keeps the record of one hold. It repeats them after any doubt, because
// the member recognizes a repetition. One goroutine uses it at a time.
type recorder struct {
	held    *Held
	request wire.Attempt
	events  *events
	// hasStarted means that this holder's start is confirmed, so that it may work.
	hasStarted, isRecorded bool
	// trouble is the latest error after which a call was repeated.
	trouble error
}

func recordKey(request wire.Attempt) string {
	return request.Name + ".once/" + request.ID
}

// start records a start, or finds a success. If ctx ends or the client is closed meanwhile, it takes the start back.
func (r *recorder) start(ctx context.Context, patientUntil time.Duration) error {
	err := r.begin(patientUntil)
	if err == nil && !r.hasStarted {
		return nil
	}
	// After an outage, the start may be confirmed before a renewal is. The work would then be stopped at once.
	for err == nil && r.held.Valid() && !r.held.lock.client.session.isFresh() {
		err = rpc.Pause(ctx, overloadPause)
	}
	ended := cmp.Or(ctx.Err(), r.held.beginWork())
	if ended != nil && !errors.Is(ended, ErrLost) {
		r.takeBack(ctx)
	}
	return cmp.Or(ended, err)
}

func (r *recorder) begin(patientUntil time.Duration) error {
	response, err := r.repeat(r.held.Context(), wire.BeginMethod, patientUntil)
	if err != nil {
		return err
	}
	begun, err := wire.DecodeBegun(response)
	switch {
	case err != nil:
		return err
	case begun.Verdict != wire.Work && begun.Verdict != wire.Done:
		return fmt.Errorf("%w: %s", ErrExhausted, begun.Message)
	case begun.Message != "":
		r.events.warn("crashed", begun.Message, "key", recordKey(r.request))
		// This process may end in the same way, before the logger has run.
		r.events.flush()
	}
	r.request.Number, r.hasStarted = begun.Attempt, begun.Verdict == wire.Work
	return nil
}

// takeBack undoes the start, if that was or will be written.
func (r *recorder) takeBack(ctx context.Context) {
	r.request.Outcome = wire.Unused
	c := r.held.lock.client
	// A closing client must not wait in vain for this.
	if err := r.offer(context.WithoutCancel(ctx), maxTakeBack, c.session.grace()+c.config.Timeout/2); err != nil {
		r.events.warn("unrecorded", "an attempt without work may stay counted", "key", recordKey(r.request), "error", err)
	}
}

// attempt runs work after a confirmed start, and records how it has ended. A panic continues afterwards. wait is the
// whole wait of the call, which counts again for the result. The lock is released with that, unless a failure mayPause.
func (r *recorder) attempt(ctx context.Context, wait time.Duration, mayPause bool, work func() error) (err error) {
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
		if r.request.Release = err == nil || !mayPause; r.request.Release {
			r.held.cedeRelease()
		}
		if failure := r.finish(ctx, wait, err); failure != nil && err == nil {
			// The cause is not wrapped, because callers take ErrUnavailable to mean that no work has run.
			err = fmt.Errorf("%w: its record %q is not confirmed: %v", ErrUnrecorded, recordKey(r.request), failure)
		}
	}()
	// The watchdog is meant only for the work.
	r.held.lock.client.session.lockAndStep(protocol.Watch{Handle: r.held.handle, IsOn: true})
	return work()
}

func (r *recorder) finish(ctx context.Context, wait time.Duration, failure error) error {
	r.request.Outcome = wire.Succeeded
	if failure != nil {
		detail := r.describe(failure)
		r.request.Outcome, r.request.Detail = wire.Failed, detail[:min(len(detail), maxDetailBytes)]
	}
	r.held.beginOffer(recordKey(r.request))
	c := r.held.lock.client
	// However short the wait is, a result outlasts what a start does: an outage of a TTL, and then an alarm.
	err := r.offer(ctx, max(wait, c.session.ttl()+refusalTime), c.session.grace()+c.config.Timeout)
	r.isRecorded = err == nil
	r.held.endOffer(err)
	return err
}

// offer repeats Finish for limit, or until the client has been stopping for afterClose.
func (r *recorder) offer(ctx context.Context, limit, afterClose time.Duration) error {
	deadline := deadlineIn(limit)
	ctx, giveUp := context.WithCancel(ctx)
	defer giveUp()
	go func() {
		defer giveUp()
		r.idle(ctx, deadline, afterClose)
	}()
	_, err := r.repeat(ctx, wire.FinishMethod, deadline)
	if errors.Is(err, context.Canceled) {
		return cmp.Or(r.trouble, ErrUnavailable)
	}
	return err
}

// describe returns what the record says of a failure. An error's text can have a password, so that is never stored.
func (r *recorder) describe(failure error) string {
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

// idle waits until ctx ends, the deadline has come, or the client has been stopping for afterClose.
// It may run beside the other methods.
func (r *recorder) idle(ctx context.Context, deadline, afterClose time.Duration) {
	for libraryTime() < deadline && rpc.Pause(ctx, checkInterval) == nil {
		if r.held.lock.client.stopping.Err() != nil {
			deadline = min(deadline, deadlineIn(afterClose))
		}
	}
}

// repeat makes a call until ctx ends. It outlasts outages, and the refusals of an alarm. A result outlasts every refusal
// but that of its token.
func (r *recorder) repeat(ctx context.Context, method string, patientUntil time.Duration) ([]byte, error) {
	refused := refusals{events: r.events, key: recordKey(r.request), until: patientUntil}
	hasResult := r.request.Outcome == wire.Succeeded || r.request.Outcome == wire.Failed
	for ctx.Err() == nil {
		response, err := r.call(ctx, rpc.Call{Method: method, Request: r.request.Encode(), IsIdempotent: true})
		var failure *rpc.Error
		isTolerated := errors.Is(err, ErrUnavailable) ||
			errors.As(err, &failure) && !failure.Stale() && (hasResult || failure.Alarm()) && refused.tolerates(err)
		if !isTolerated {
			return response, err
		}
		r.trouble = err
		pause := refused.nextPause()
		// A result does not back off, because a crash meanwhile would repeat its work.
		if hasResult {
			pause = overloadPause
		}
		r.idle(ctx, deadlineIn(pause), forever)
	}
	return nil, ctx.Err()
}

func (r *recorder) call(ctx context.Context, call rpc.Call) ([]byte, error) {
	if call.Method != wire.FinishMethod {
		response, _, err := r.held.call(ctx, call)
		return response, err
	}
	// Only the member decides whether the hold has lasted long enough.
	return r.held.lock.client.call(ctx, call)
}

// startRenewing keeps the start from expiring, if it has a retention. The caller must not use r before stop returns.
func (r *recorder) startRenewing(ctx context.Context) (stop func()) {
	if r.request.Retention == 0 {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		for rpc.Pause(ctx, r.held.lock.client.session.ttl()) == nil {
			switch _, err := r.repeat(ctx, wire.RenewMethod, 0); {
			case ctx.Err() != nil, errors.Is(err, ErrStale):
				return
			case err != nil:
				r.events.warn("refused", "cannot renew the lease of a record", "key", recordKey(r.request), "error", err)
			}
		}
	}()
	return func() {
		cancel()
		<-stopped
	}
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
