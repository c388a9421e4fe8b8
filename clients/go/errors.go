package holdfast

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

// Match these with [errors.Is]. A call whose context ends returns the error of that context.
var (
	// ErrBusy means that a try or a limited wait has not got the lock. See [BusyError].
	ErrBusy = errors.New("holdfast: the lock is busy")
	// ErrLost means that a lock, or an entry in its queue, was lost. See [LostError].
	ErrLost = errors.New("holdfast: the lock is lost")
	// ErrAsked is the cause that ends the context of a leader which another client has asked to step down.
	ErrAsked = errors.New("holdfast: asked to step down")
	// ErrReleased is the state of a hold after its release.
	ErrReleased = errors.New("holdfast: the lock is released")
	// ErrStale means that a fenced call has changed nothing, because the lock is not held any more.
	ErrStale = errors.New("holdfast: stale fencing token")
	// ErrUnavailable means that no member has completed a call in time.
	ErrUnavailable = errors.New("holdfast: the cluster is unavailable")
	// ErrOutcomeUnknown is the [ErrUnavailable] of a write whose time or lock has ended after it was sent. It may have taken
	// effect, or may still do so, but not after a later write of this client. That last promise needs cluster version 7.
	ErrOutcomeUnknown = fmt.Errorf("%w: the write may or may not take effect", ErrUnavailable)
	// ErrStillHeld means that [Client.Close] has waited in vain for work, which keeps its lock until it returns.
	ErrStillHeld = errors.New("holdfast: a lock was not released")
	// ErrUnauthenticated means that the credentials are missing or wrong.
	ErrUnauthenticated = errors.New("holdfast: not authenticated")
	// ErrDenied means that the user lacks a permission. A lock needs read and write on the prefix NAME/.
	ErrDenied = errors.New("holdfast: not permitted")
	// ErrInvalid means that an argument or the Config is wrong, or that work has requested its own lock.
	ErrInvalid = errors.New("holdfast: invalid argument")
	// ErrUnsupported means that the endpoint is etcd, a proxy that drops metadata, or a cluster that is too old.
	ErrUnsupported = errors.New("holdfast: the endpoint does not support this client")
	// ErrRefused is any other refusal by the cluster, for example because it has no space left.
	ErrRefused = errors.New("holdfast: the cluster has refused the request")
	// ErrClosed means that [Client.Close] or [Client.CloseAfter] was called.
	ErrClosed = errors.New("holdfast: the client is closed")
)

// errAlarm is an ErrRefused that loops outlast.
var errAlarm = fmt.Errorf("%w", ErrRefused)

// errTooOld is the ErrUnsupported of a Once.
var errTooOld = fmt.Errorf("%w: a member is too old to run jobs once for this client: upgrade all members", ErrUnsupported)

// errDismissed accompanies the ErrLost of a waiter that was removed by force, so that not even a Once queues again.
var errDismissed = errors.New("the wait was ended by force")

// A BusyError is an [ErrBusy] with details.
type BusyError struct {
	Name string
	// Owner, Token and Label describe the first holder. Token is 0 if the cluster has not named one before the end of
	// the wait.
	Owner string
	Token int64
	Label string
}

func (e *BusyError) Error() string {
	if e.Owner == "" && e.Token == 0 {
		return fmt.Sprintf("holdfast: %q is busy: the holder is unknown", e.Name)
	}
	return fmt.Sprintf("holdfast: %q is busy: held by %s with token %d", e.Name, withLabel(e.Owner, e.Label), e.Token)
}

// Is matches [ErrBusy].
func (e *BusyError) Is(target error) bool { return target == ErrBusy }

// A LostError is an [ErrLost] with details.
type LostError struct {
	// Name is the first name of the request.
	Name string
	// Reason is for people.
	Reason string
	// User has released the lock or taken it by force, if the cluster uses authentication.
	User string
	// Unconfirmed means that the client has given the lock up by its own clock: for the watchdog, or [Config.Grace]
	// before the lease can expire. Otherwise another client may hold it already.
	Unconfirmed bool
}

func (e *LostError) Error() string {
	text := fmt.Sprintf("holdfast: %q is lost: %q", e.Name, e.Reason)
	if e.User != "" {
		text += fmt.Sprintf(" (by user %q)", e.User)
	}
	return text
}

// Is matches [ErrLost].
func (e *LostError) Is(target error) bool { return target == ErrLost }

func invalid(format string, arguments ...any) error {
	return fmt.Errorf("%w: "+format, append([]any{ErrInvalid}, arguments...)...)
}

func fromLost(name string, lost wire.Lost) error {
	unconfirmed := lost.Cause == wire.CauseUnconfirmed
	return &LostError{Name: name, Reason: lost.Reason, User: lost.User, Unconfirmed: unconfirmed}
}

func fromRefusal(wants []wire.Want, refused wire.Refused) error {
	kind := ErrRefused
	switch refused.Reason {
	case wire.ReasonBadRequest:
		kind = ErrInvalid
	case wire.ReasonTooManyRequests:
		kind = ErrUnavailable
	case wire.ReasonNoSpace, wire.ReasonCorrupt:
		kind = errAlarm
	case wire.ReasonUnauthenticated:
		kind = ErrUnauthenticated
	case wire.ReasonPermissionDenied:
		kind = ErrDenied
		var prefixes []string
		for _, want := range wants {
			prefixes = append(prefixes, fmt.Sprintf("%q", want.Name+"/"))
		}
		refused.Message += ": the user needs readwrite on the prefix " + strings.Join(prefixes, " and ")
	}
	return fmt.Errorf("%w: %q: %s", kind, wants[0].Name, strings.TrimPrefix(refused.Message, "holdfast: "))
}

// fromDoubt returns the error of a write that may have been applied. It names its cause without matching it, because
// ErrStale and ErrClosed promise that nothing has changed.
func fromDoubt(cause error) error {
	if cause == context.Canceled || cause == context.DeadlineExceeded {
		return cause
	}
	if failure, ok := cause.(*rpc.Error); ok {
		return fmt.Errorf("%w: %w", ErrOutcomeUnknown, failure)
	}
	return fmt.Errorf("%w: %v", ErrOutcomeUnknown, cause)
}

// fromCall translates an error of package rpc.
func fromCall(err error) error {
	if err == rpc.ErrClosed {
		return ErrClosed
	}
	if doubt, ok := err.(rpc.Doubt); ok {
		return fromDoubt(doubt.Cause)
	}
	failure, ok := err.(*rpc.Error)
	if !ok {
		return err
	}
	kind := ErrRefused
	switch {
	case failure.Transient():
		kind = ErrUnavailable
	case failure.Code == rpc.Unauthenticated:
		kind = ErrUnauthenticated
	case failure.Code == rpc.PermissionDenied:
		kind = ErrDenied
	case failure.Code == rpc.InvalidArgument || failure.Code == rpc.OutOfRange:
		kind = ErrInvalid
	case failure.LacksBegin():
		kind = errTooOld
	case failure.Code == rpc.Unimplemented || failure.Reason == "CLUSTER_VERSION":
		kind = ErrUnsupported
	case failure.Stale():
		kind = ErrStale
	}
	return fmt.Errorf("%w: %w", kind, failure)
}
