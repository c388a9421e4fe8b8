package rpc

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
)

// A Code is a gRPC status code.
type Code int

// The codes that the client distinguishes.
const (
	Cancelled          Code = 1
	Unknown            Code = 2
	InvalidArgument    Code = 3
	DeadlineExceeded   Code = 4
	PermissionDenied   Code = 7
	ResourceExhausted  Code = 8
	FailedPrecondition Code = 9
	Aborted            Code = 10
	OutOfRange         Code = 11
	Unimplemented      Code = 12
	Internal           Code = 13
	Unavailable        Code = 14
	DataLoss           Code = 15
	Unauthenticated    Code = 16
)

// The reasons with which the cluster refuses the ticket of a write, and the metadata of its outcome.
const (
	writeForgotten = "WRITE_FORGOTTEN"
	writeOvertaken = "WRITE_OVERTAKEN"
	writeFinal     = "Holdfast-Write-Final"
)

// ErrClosed is the error of calls after Close.
var ErrClosed = errors.New("the connections are closed")

// An Error is the failure of a call to one member.
type Error struct {
	Endpoint string
	Code     Code
	// Reason is the trailer holdfast-reason.
	Reason  string
	Message string
	// Cause is set if the member has sent no status.
	Cause error
	// NoEffect means that the call has certainly changed nothing.
	NoEffect bool
	// Relogin means that only the token was refused, and that the next call logs in again.
	Relogin bool
	// Stays means that the session's next stream should use the same connection.
	Stays bool
	// IsFinal means that this is the outcome of all attempts of a numbered write.
	IsFinal bool
	// Cluster is that of a member for which the call was not meant.
	Cluster string
	// lacksRoute means that the member or its proxy does not know the method.
	lacksRoute bool
}

func (e *Error) Error() string { return e.Endpoint + ": " + e.Message }

// Unwrap returns the cause, unless that is a time limit of this package, which must not look like the caller's.
func (e *Error) Unwrap() error {
	if errors.Is(e.Cause, context.DeadlineExceeded) || errors.Is(e.Cause, context.Canceled) {
		return nil
	}
	return e.Cause
}

// Compacted reports whether the cluster does not have the revision of a read.
func (e *Error) Compacted() bool { return e.says("has been compacted", "is a future revision") }

// Alarm reports whether the cluster refuses the call until an alarm is cleared.
func (e *Error) Alarm() bool {
	return e.Code == DataLoss || e.Reason == "NO_SPACE" || e.says("database space exceeded")
}

// TooLarge reports whether a read has failed for the size of its response.
func (e *Error) TooLarge() bool { return e.Code == ResourceExhausted && !e.Transient() }

// Transient reports whether another attempt, perhaps at another member, may succeed.
func (e *Error) Transient() bool {
	switch e.Code {
	case Unavailable, DeadlineExceeded, Cancelled, Unknown, Aborted, Internal:
		return true
	case ResourceExhausted:
		return e.Reason == "TOO_MANY_REQUESTS" || e.says("too many requests")
	}
	return false
}

// Stale reports whether a fence or a term was refused.
func (e *Error) Stale() bool {
	return e.Code == FailedPrecondition && (e.Reason == "STALE_TOKEN" || e.says("stale fencing token", "stale token"))
}

// Misconfigured reports whether the endpoint will not serve this client until an operator changes something.
func (e *Error) Misconfigured() bool {
	var certificate *tls.CertificateVerificationError
	return e.Code == Unimplemented && e.Reason != "CLUSTER_VERSION" ||
		errors.As(e.Cause, &certificate) || errors.As(e.Cause, &tls.RecordHeaderError{})
}

// says reports whether the message ends with one of the texts. etcd's errors have no other mark.
func (e *Error) says(texts ...string) bool {
	return slices.ContainsFunc(texts, func(text string) bool { return strings.HasSuffix(e.Message, text) })
}

func (e *Error) lacksLeader() bool { return e.Reason == "NO_LEADER" || e.says("no leader") }

const wrongPassword = "authentication failed, invalid user ID or password"

func (e *Error) refusesPassword() bool { return e.says(wrongPassword, "no password user") }

func (e *Error) refusesToken() bool {
	return e.Code == Unauthenticated && e.Cause == nil || e.Reason == "UNAUTHENTICATED" ||
		e.says("revision of auth store is old", "revision in header is old", "user name is empty")
}

// status returns the error in the trailers of a response, or nil.
func status(endpoint string, trailers http.Header) *Error {
	code, err := strconv.Atoi(trailers.Get("Grpc-Status"))
	if err != nil {
		return broken(endpoint, errors.New("the response has ended without a gRPC status"))
	}
	if code == 0 {
		return nil
	}
	message := trailers.Get("Grpc-Message")
	if decoded, err := url.PathUnescape(message); err == nil {
		message = decoded
	}
	failure := &Error{
		Endpoint: endpoint,
		Code:     Code(code),
		Reason:   trailers.Get("Holdfast-Reason"),
		Message:  strings.TrimPrefix(message, "holdfast: "),
	}
	failure.NoEffect = failure.Code == ResourceExhausted || failure.lacksLeader()
	failure.Stays = trailers.Get("Holdfast-Attach-Here") != ""
	failure.Cluster = trailers.Get("Holdfast-Cluster")
	failure.IsFinal = trailers.Get(writeFinal) != ""
	failure.lacksRoute = failure.Code == Unimplemented
	refusesTicket := failure.Reason == writeForgotten || failure.Reason == writeOvertaken
	if failure.Cluster != "" || refusesTicket || failure.says("not supported for learner") {
		failure.Code, failure.NoEffect = Unavailable, true
	}
	return failure
}

// LacksBegin reports whether a member before 0.9.0 has refused the first call of a Once.
func (e *Error) LacksBegin() bool {
	return e.Message == "unknown method Begin for service holdfast.v1.Jobs"
}

// LacksFollow reports whether a member before 0.10.0 has refused to follow a group.
func (e *Error) LacksFollow() bool {
	return e.Message == "unknown service holdfast.v1.Changes"
}

// fromProxy reports whether this refusal cannot be that of a member. A member serves all calls of this package, or names
// a reason. A Once would silently wait for hours if it took a member without Begin for a proxy.
func (e *Error) fromProxy() bool {
	return e.Cause != nil || e.Code == Unimplemented && e.Reason == "" && !e.LacksBegin()
}

// notGRPC returns the error for the answer of a proxy.
func notGRPC(endpoint string, status int) *Error {
	failure := broken(endpoint, fmt.Errorf("the response is not gRPC, but HTTP status %d", status))
	switch status {
	case http.StatusUnauthorized:
		failure.Code = Unauthenticated
	case http.StatusForbidden:
		failure.Code = PermissionDenied
	case http.StatusNotFound, http.StatusNotImplemented:
		failure.lacksRoute = true
	}
	return failure
}

// Silence returns the error for an endpoint that has not answered in time.
func Silence(endpoint string) *Error {
	return broken(endpoint, ErrSilent)
}

func unsent(endpoint string, cause error) *Error {
	return broken(endpoint, cause).before()
}

// before returns a copy, as the error of a call that was not sent because this step before it has failed.
func (e Error) before() *Error {
	e.NoEffect, e.lacksRoute = true, false
	return &e
}

func broken(endpoint string, cause error) *Error {
	return &Error{Endpoint: endpoint, Code: Unavailable, Message: cause.Error(), Cause: cause}
}
