package rpc

import (
	"bytes"
	"context"
	"net/http"

	"holdfast.invalid/holdfast/internal/defect"
	"holdfast.invalid/holdfast/internal/wire"
)

// A login is one Authenticate call, shared by all calls to its member that need a token meanwhile.
type login struct {
	done chan struct{}
	// token is empty if the cluster does not use authentication.
	token   string
	failure *Error
}

// authorized runs a call with the user's token, and forgets the token if the member refuses it.
func (c *Cluster) authorized(ctx context.Context, member int, conn *conn, call exchange) (http.Header, *Error) {
	used := c.loggedIn(ctx, member)
	if used.failure != nil {
		return nil, used.failure
	}
	metadata, failure := conn.run(ctx, call, used.token)
	switch {
	case failure == nil || !failure.refusesToken():
	case c.options.User == "":
		failure.Code = Unauthenticated
		failure.Message = "the cluster requires a login: set ETCDCTL_USER, or User and Password in the Config"
	default:
		failure.Code, failure.NoEffect, failure.Relogin = Unavailable, true, true
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.login == used && !defect.On(defect.KeepRefusedToken) {
			c.login = nil
		}
	}
	return metadata, failure
}

// loggedIn returns the current login, or the outcome of a new one.
func (c *Cluster) loggedIn(ctx context.Context, member int) *login {
	if c.options.User == "" {
		return &login{}
	}
	attempt := c.startLogin(member)
	select {
	case <-attempt.done:
		return attempt
	case <-ctx.Done():
		failure := broken(c.Endpoint(member), ctx.Err())
		failure.NoEffect = true
		return &login{failure: failure}
	}
}

func (c *Cluster) startLogin(member int) *login {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.login != nil {
		return c.login
	}
	if running := c.logins[member]; running != nil {
		return running
	}
	attempt := &login{done: make(chan struct{})}
	c.logins[member] = attempt
	// Hashing a password can take longer than a caller waits. The next caller then finds the token.
	go func() {
		attempt.token, attempt.failure = c.authenticate(member)
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.logins, member)
		if attempt.failure == nil {
			c.login = attempt
		}
		close(attempt.done)
	}()
	return attempt
}

func (c *Cluster) authenticate(member int) (string, *Error) {
	conn := c.newConn(member)
	defer conn.close()
	ctx, cancel := context.WithTimeout(c.closed, c.options.Timeout)
	defer cancel()
	var response []byte
	_, failure := conn.run(ctx, exchange{
		method:  wire.AuthenticateMethod,
		body:    bytes.NewReader(appendFrame(nil, wire.EncodeAuthenticate(c.options.User, c.options.Password))),
		receive: func(message []byte) bool { response = message; return true },
	}, "")
	switch {
	case failure == nil:
		token, err := wire.DecodeAuthenticate(response)
		if err == nil {
			return token, nil
		}
		failure = broken(c.Endpoint(member), err)
	case failure.says("authentication is not enabled"):
		return "", nil
	case failure.says("revision of auth store is old"):
		failure.Code = Unavailable
	case failure.Code == InvalidArgument || failure.says("no password user"):
		failure.Code = Unauthenticated
	}
	failure.NoEffect = true
	return "", failure
}
