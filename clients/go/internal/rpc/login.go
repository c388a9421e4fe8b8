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
	// Its member may also hang, so another joins it after loginHeadStart. Each further one waits four times as long.
	loginHeadStart = 2 * time.Second
)

var errPassingRefusal = errors.New("the password is refused; put the new one into the password file")

// A login is a user, and the token that all its calls share.
type login struct {
	user string

	mu        sync.Mutex
	passwords *password.Source
	// token is nil until a login has succeeded, and empty if the cluster does not use authentication.
	token *string
	// hasSwitched means that the password has changed, and the session may still have a token of the former one.
	hasSwitched bool
	// running has the unanswered logins from the oldest on. ended is closed and replaced when one ends.
	running []*check
	ended   chan struct{}
}

// A check is one call of Authenticate. It outlasts its callers, until any has succeeded.
type check struct {
	conn    *conn
	beganAt time.Time
	cancel  context.CancelFunc
	failure *Error
}

func newLogin(user string, passwords *password.Source) *login {
	return &login{user: user, passwords: passwords, ended: make(chan struct{})}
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
		failure.Message = "the cluster requires a login: set ETCDCTL_USER, or User and Password in the Config"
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
		if l.untilNext(conn) <= 0 {
			l.begin(conn)
		}
		awaited, ended, pause := slices.Clone(l.running), l.ended, l.untilNext(conn)
		l.mu.Unlock()
		select {
		case <-ended:
		case <-time.After(pause):
		case <-ctx.Done():
		}
		l.mu.Lock()
		for _, it := range awaited {
			if l.token == nil && it.conn == conn && it.failure != nil {
				return nil, it.failure.before()
			}
		}
	}
	return l.token, nil
}

// untilNext returns the time until another login may begin on conn. Other connections go first. It needs mu.
func (l *login) untilNext(conn *conn) time.Duration {
	last := len(l.running) - 1
	if last < 0 {
		return 0
	}
	headStart := loginHeadStart << (2 * last)
	if slices.ContainsFunc(l.running, func(it *check) bool { return it.conn == conn }) {
		headStart *= 2
	}
	return headStart - time.Since(l.running[last].beganAt)
}

// begin needs mu.
func (l *login) begin(conn *conn) {
	ctx, cancel := context.WithTimeoutCause(context.Background(), loginTimeout, ErrSilent)
	own := &check{conn: conn, beganAt: time.Now(), cancel: cancel}
	l.running = append(l.running, own)
	go func() {
		defer cancel()
		if failure := l.logIn(ctx, conn); failure != nil {
			l.fail(own, failure)
		}
	}()
}

func (l *login) logIn(ctx context.Context, conn *conn) *Error {
	passwords := l.source()
	passwords.Refresh()
	failure := l.tryLines(ctx, conn, passwords, passwords.ForLogin()...)
	if failure != nil && failure.refusesPassword() && passwords.NoteLockout() {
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
	for _, check := range l.running {
		check.cancel()
	}
	l.token, l.running = token, nil
	l.wake()
}

func (l *login) fail(own *check, failure *Error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	own.failure = failure
	l.running = slices.DeleteFunc(l.running, func(it *check) bool { return it == own })
	l.wake()
}

// wake needs mu.
func (l *login) wake() {
	close(l.ended)
	l.ended = make(chan struct{})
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
