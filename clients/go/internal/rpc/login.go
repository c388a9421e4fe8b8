package rpc

import (
	"context"
	"errors"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/defect"
	"holdfast.invalid/holdfast/internal/password"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// A login waits behind those of a whole fleet, and a new one would go to the end of that queue.
	loginTimeout = 2 * time.Minute
	// Calls may move to new connections meanwhile. Beyond maxLogins, a login replaces the newest, so that
	// the others keep their places in the queue.
	maxLogins = 8
)

var errPassingRefusal = errors.New("the password is refused; put the new one into the password file")

// A login is a user, and the token that all its calls share.
type login struct {
	user string
	// patience returns how long a password file may lag behind the cluster.
	patience func() time.Duration

	mu        sync.Mutex
	passwords *password.Source
	// token is nil until a login has succeeded, and empty if the cluster does not use authentication.
	token *string
	// hasSwitched means that the password has changed, and the session may still have a token of the former one.
	hasSwitched bool
	// running has the unanswered logins from the oldest on, at most one for each connection.
	running []*loginCall
}

// A loginCall is one call of Authenticate. It outlasts its callers, until any has succeeded or it is replaced.
type loginCall struct {
	conn   *conn
	cancel context.CancelFunc
	// failure is set before done is closed.
	done    chan struct{}
	failure *Error
}

func newLogin(user string, passwords *password.Source, patience func() time.Duration) *login {
	return &login{user: user, patience: patience, passwords: passwords}
}

func (l *login) source() *password.Source {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.passwords
}

// run makes a call with the user's token.
func (l *login) run(ctx context.Context, conn *conn, call exchange) (http.Header, *Error) {
	used, failure := l.loggedIn(ctx, conn)
	if failure != nil {
		return nil, failure
	}
	return l.runWith(ctx, conn, call, used)
}

// runWith makes a call, and forgets the token if the member refuses it.
func (l *login) runWith(ctx context.Context, conn *conn, call exchange, used *string) (http.Header, *Error) {
	// A member without a leader then refuses the call, so that another one is tried.
	metadata := http.Header{"Hasleader": {"true"}}
	maps.Copy(metadata, call.metadata)
	call.metadata = metadata
	metadata, failure := conn.run(ctx, call, *used)
	switch {
	case failure == nil || !failure.refusesToken():
	case l.user == "":
		failure.Code = Unauthenticated
		failure.Message = "the cluster requires authentication: set ETCDCTL_USER, or User and Password in the Config"
	default:
		failure.Code, failure.NoEffect, failure.Relogin = Unavailable, true, true
		l.mu.Lock()
		defer l.mu.Unlock()
		if defect.On(defect.KeepRefusedToken) {
			break
		}
		if l.token == used {
			l.token = nil
		}
	}
	return metadata, failure
}

// loggedIn returns the token. Without one, it logs in on conn, which must have named the client's cluster.
func (l *login) loggedIn(ctx context.Context, conn *conn) (*string, *Error) {
	if l.user == "" {
		return new(string), nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for l.token == nil {
		if ctx.Err() != nil {
			return nil, unsent(conn.url.String(), ErrSilent)
		}
		awaited := l.joinOrBegin(conn)
		l.mu.Unlock()
		select {
		case <-awaited.done:
		case <-ctx.Done():
		}
		l.mu.Lock()
		if l.token == nil && awaited.failure != nil {
			return nil, awaited.failure.before()
		}
	}
	return l.token, nil
}

// joinOrBegin returns the login that a caller on conn waits for. It needs mu.
func (l *login) joinOrBegin(conn *conn) *loginCall {
	if at := slices.IndexFunc(l.running, func(it *loginCall) bool { return it.conn == conn }); at >= 0 {
		return l.running[at]
	}
	if len(l.running) >= maxLogins {
		// Its callers must fail, or they would replace this one in turn.
		newest := l.running[len(l.running)-1]
		l.end(newest, Silence(newest.conn.url.String()))
	}
	ctx, cancel := context.WithTimeoutCause(context.Background(), loginTimeout, ErrSilent)
	own := &loginCall{conn: conn, cancel: cancel, done: make(chan struct{})}
	l.running = append(l.running, own)
	go func() {
		failure := l.logIn(ctx, conn)
		l.mu.Lock()
		defer l.mu.Unlock()
		l.end(own, failure)
	}()
	return own
}

// end wakes the callers of a login, unless it has ended already. It needs mu.
func (l *login) end(ended *loginCall, failure *Error) {
	if at := slices.Index(l.running, ended); at >= 0 {
		l.running = slices.Delete(l.running, at, at+1)
		ended.failure = failure
		ended.cancel()
		close(ended.done)
	}
}

func (l *login) logIn(ctx context.Context, conn *conn) *Error {
	passwords := l.source()
	passwords.Refresh()
	failure := l.tryLines(ctx, conn, passwords, passwords.ForLogin()...)
	if failure != nil && failure.refusesPassword() && passwords.NoteLockout(l.patience()) {
		return unsent(failure.Endpoint, errPassingRefusal)
	}
	return failure
}

// tryLines takes the token of the first line that the cluster accepts. Without lines, it returns a refusal.
func (l *login) tryLines(ctx context.Context, conn *conn, passwords *password.Source, lines ...string) *Error {
	refusal := &Error{Endpoint: conn.url.String(), Code: Unauthenticated, Message: wrongPassword}
	for _, line := range lines {
		for _, form := range passwords.Forms(line) {
			token, failure := authenticate(ctx, conn, wire.EncodeAuthenticate(l.user, form))
			if failure == nil {
				l.adopt(token, passwords, line)
				return nil
			}
			if !failure.refusesPassword() {
				return failure
			}
			refusal = failure
		}
		passwords.NoteRefused(line)
	}
	return refusal
}

func (l *login) adopt(token *string, passwords *password.Source, line string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if passwords.NoteAccepted(line) {
		l.hasSwitched = true
	}
	l.token = token
	for len(l.running) > 0 {
		l.end(l.running[0], nil)
	}
}

func authenticate(ctx context.Context, conn *conn, request []byte) (*string, *Error) {
	response, failure := conn.unary(ctx, wire.AuthenticateMethod, request)
	token, err := wire.DecodeAuthenticate(response)
	switch {
	case err != nil:
		failure = broken(conn.url.String(), err)
	case failure == nil || failure.says("authentication is not enabled"):
		return &token, nil
	case failure.says("revision of auth store is old"):
		failure.Code = Unavailable
	case failure.Code == InvalidArgument || failure.refusesPassword():
		failure.Code = Unauthenticated
	}
	return nil, failure
}
