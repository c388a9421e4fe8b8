package holdfast

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"holdfast.invalid/holdfast/internal/ledger"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

// An alarm lasts until an operator acts, and leases are renewed meanwhile, so no loss would end the refusals.
const maxRefusal = time.Minute

// A recorder performs the steps of a ledger, for as long as the lock is held. One goroutine uses it at a time.
type recorder struct {
	held   *Held
	ledger *ledger.Ledger
	events *events
}

// attempt runs work after a confirmed start, and records how it has ended. A panic continues afterwards.
func (r *recorder) attempt(ctx context.Context, work func() error) (err error) {
	stopRenewing := r.startRenewing(ctx)
	err = errPanicked
	defer func() {
		stopRenewing()
		if failure := r.finish(ctx, err); failure != nil {
			r.events.report(slog.LevelError, "unrecorded", "cannot record a result", "key", r.ledger.Key, "error", failure)
			if err == nil {
				// The cause is not wrapped, because callers take ErrUnavailable to mean that no work has run.
				err = fmt.Errorf("%w: its record %q is not confirmed: %v", ErrUnrecorded, r.ledger.Key, failure)
			}
		}
	}()
	r.held.Progress()
	err = work()
	return withEnd(err, r.held.Err())
}

func (r *recorder) finish(ctx context.Context, failure error) error {
	firstLease := r.ledger.Lease
	r.ledger.Finish(failure, time.Now())
	if err := r.settle(ctx); err != nil || firstLease == 0 {
		return err
	}
	revoke := rpc.Call{Method: wire.LeaseRevokeMethod, Request: wire.EncodeLease(firstLease)}
	if _, _, err := r.held.call(ctx, revoke); err != nil {
		r.events.note(slog.LevelInfo, "unrevoked", "an unused lease is left to expire", "key", r.ledger.Key, "error", err)
	}
	return nil
}

// settle performs steps until the ledger has no more.
func (r *recorder) settle(ctx context.Context) error {
	refused := refusals{events: r.events, key: r.ledger.Key}
	for step := r.ledger.Next(); step != nil; step = r.ledger.Next() {
		// The watchdog is meant for the work.
		r.held.Progress()
		var failure *rpc.Error
		switch err := r.perform(ctx, step); {
		case err == nil:
		case errors.As(err, &failure) && failure.LeaseEnded():
			r.ledger.LeaseEnded()
		case errors.Is(err, ErrDenied):
			return fmt.Errorf("%w: the user needs readwrite on the prefix %q", err, r.held.name()+".once/")
		case errors.Is(err, ErrUnavailable), failure != nil && failure.Alarm() && refused.tolerates(err):
			if err := pauseFor(ctx, overloadPause); err != nil {
				return err
			}
		default:
			return err
		}
	}
	return nil
}

func (r *recorder) perform(ctx context.Context, step ledger.Step) error {
	switch step := step.(type) {
	case ledger.Grant:
		return r.grant(ctx, step)
	case ledger.Write:
		return r.write(ctx, step)
	default:
		return r.read(ctx)
	}
}

func (r *recorder) read(ctx context.Context) error {
	response, err := r.held.fenced(ctx, rpc.Call{Method: wire.TxnMethod, Request: wire.EncodeGet(r.ledger.Key), ReadOnly: true})
	if err != nil {
		return err
	}
	value, revision, err := wire.DecodeRecord(response)
	if err != nil {
		return err
	}
	err = r.ledger.Found(value, revision, time.Now())
	if err != nil && !errors.Is(err, ErrExhausted) {
		return invalid("%w", err)
	}
	return err
}

func (r *recorder) grant(ctx context.Context, step ledger.Grant) error {
	response, _, err := r.held.call(ctx, rpc.Call{Method: wire.LeaseGrantMethod, Request: wire.EncodeLeaseGrant(step.TTL)})
	if err != nil {
		return err
	}
	lease, _, err := wire.DecodeLease(response)
	if err == nil {
		r.ledger.Granted(lease)
	}
	return err
}

func (r *recorder) write(ctx context.Context, step ledger.Write) error {
	request := wire.EncodeReplace(r.ledger.Key, step.Value, step.Revision, step.Lease)
	response, err := r.held.fenced(ctx, rpc.Call{Method: wire.TxnMethod, Request: request})
	if err != nil {
		return err
	}
	applied, revision, err := wire.DecodeReplace(response)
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
	return r.settle(ctx)
}

// refusals logs and limits a series of refusals.
type refusals struct {
	events   *events
	key      string
	deadline time.Duration
}

// tolerates reports whether the refused call should be repeated.
func (r *refusals) tolerates(err error) bool {
	if r.deadline == 0 {
		r.deadline = libraryTime() + maxRefusal
		r.events.warn("refused", "the cluster refuses a call; trying again", "key", r.key, "limit", maxRefusal, "error", err)
	}
	return libraryTime() < r.deadline
}

// pauseFor returns the error of ctx, as soon as there is one.
func pauseFor(ctx context.Context, length time.Duration) error {
	select {
	case <-time.After(length):
	case <-ctx.Done():
	}
	return ctx.Err()
}
