package rpc

import (
	"context"
	"maps"
	"net/http"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/defect"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	loginTimeout = 10 * time.Second
	// A login on another connection is awaited only until it is this old, because its member may hang.
	sharedLogin = time.Second
)

// A login is a user, and the token that all its calls share.
type login struct {
	user string

	mu       sync.Mutex
	password string
	// token is nil until a login has succeeded, and empty if the cluster does not use authentication.
	token *string
	// latest has begun on the connection on.
	latest  *flight[*string]
	on      *conn
	beganAt time.Time
}

// run makes a call with the user's token, and forgets the token if the member refuses it.
func (l *login) run(ctx context.Context, conn *conn, call exchange) (http.Header, *Error) {
	used, failure := l.loggedIn(ctx, conn)
	if failure != nil {
		return nil, failure
	}
	// A member without a leader then refuses the call, so that another one is tried.
	metadata := http.Header{"Hasleader": {"true"}}
	maps.Copy(metadata, call.metadata)
	call.metadata = metadata
	metadata, failure = conn.run(ctx, call, *used)
	switch {
	case failure == nil || !failure.refusesToken():
	case l.user == "":
		failure.Code = Unauthenticated
		failure.Message = "the cluster requires a login: set ETCDCTL_USER, or User and Password in the Config"
	default:
		failure.Code, failure.NoEffect, failure.Relogin = Unavailable, true, true
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.token == used && !defect.On(defect.KeepRefusedToken) {
			l.token = nil
		}
	}
	return metadata, failure
}

func (l *login) loggedIn(ctx context.Context, conn *conn) (*string, *Error) {
	if l.user == "" {
		return new(string), nil
	}
	l.mu.Lock()
	if other := l.latest; l.token == nil && other != nil && l.on != conn {
		briefly, cancel := context.WithDeadline(ctx, l.beganAt.Add(sharedLogin))
		defer cancel()
		l.mu.Unlock()
		other.wait(briefly, "")
		l.mu.Lock()
	}
	if token := l.token; token != nil {
		l.mu.Unlock()
		return token, nil
	}
	if l.on != conn {
		l.latest = nil
	}
	// Hashing a password can take longer than a caller waits. The next caller then finds the token.
	request := wire.EncodeAuthenticate(l.user, l.password)
	running := l.latest.orStart(func() (*string, *Error) { return l.authenticate(conn, request) })
	if running != l.latest {
		l.latest, l.on, l.beganAt = running, conn, time.Now()
	}
	l.mu.Unlock()
	return running.wait(ctx, conn.url.String())
}

func (l *login) authenticate(conn *conn, request []byte) (*string, *Error) {
	ctx, cancel := context.WithTimeoutCause(context.Background(), loginTimeout, ErrSilent)
	defer cancel()
	response, failure := conn.unary(ctx, wire.AuthenticateMethod, request)
	token, err := wire.DecodeAuthenticate(response)
	switch {
	case err != nil:
		failure = broken(conn.url.String(), err)
	case failure == nil || failure.says("authentication is not enabled"):
		l.mu.Lock()
		defer l.mu.Unlock()
		l.token = &token
		return l.token, nil
	case failure.says("revision of auth store is old"):
		failure.Code = Unavailable
	case failure.Code == InvalidArgument || failure.says("no password user"):
		failure.Code = Unauthenticated
	}
	return nil, failure
}
