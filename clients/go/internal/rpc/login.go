package rpc

import (
	"context"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/defect"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// A login waits behind those of a whole fleet, and a new one would go to the end of that queue.
	loginTimeout = 2 * time.Minute
	// Its member may also hang, so another joins it after loginHeadStart. Each further one waits four times as long.
	loginHeadStart = 2 * time.Second
)

// A login is a user, and the token that all its calls share.
type login struct {
	user string

	mu       sync.Mutex
	password string
	// token is nil until a login has succeeded, and empty if the cluster does not use authentication.
	token *string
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
	if l.ended == nil {
		l.ended = make(chan struct{})
	}
	request := wire.EncodeAuthenticate(l.user, l.password)
	go func() {
		defer cancel()
		token, failure := authenticate(ctx, conn, request)
		l.end(own, token, failure)
	}()
}

func (l *login) end(own *check, token *string, failure *Error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	own.failure = failure
	l.running = slices.DeleteFunc(l.running, func(it *check) bool { return it == own })
	if failure == nil {
		for _, other := range l.running {
			other.cancel()
		}
		l.token, l.running = token, nil
	}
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
	case failure.Code == InvalidArgument || failure.says("no password user"):
		failure.Code = Unauthenticated
	}
	return nil, failure
}
