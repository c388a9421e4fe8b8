package holdfast

import (
	"context"
	"sync"
	"unicode/utf8"

	"holdfast.invalid/holdfast/internal/redirect"
	"holdfast.invalid/holdfast/internal/rpc"
)

// A Client has one session with a cluster. It is safe for concurrent use.
type Client struct {
	config       Config
	cluster      *rpc.Cluster
	session      *session
	close        func() error
	published    *publications
	hookFailures hookFailures
	// closing ends when a close begins, and stopping when its drain is over.
	closing, stopping           context.Context
	beginClosing, beginStopping context.CancelFunc
}

// Connect opens a session. ctx limits only this call.
//
// It fails immediately with a wrong Config or credentials, and otherwise when each endpoint has failed and
// [Config.Timeout] has passed. Afterwards the client reconnects by itself until [Client.Close], with pauses that grow
// during an outage.
func Connect(ctx context.Context, config Config) (*Client, error) {
	c, err := NewClient(config)
	if err != nil {
		return nil, err
	}
	if err := c.session.awaitOpening(ctx); err != nil {
		c.session.halt()
		redirect.Forget(c)
		return nil, err
	}
	return c, nil
}

// NewClient is [Connect] without the wait for a session, so it fails only for a wrong Config. The wait of a [Lock] or
// a [Once] then covers an outage at the start of the program too.
func NewClient(config Config) (*Client, error) {
	config, err := config.completed()
	if err != nil {
		return nil, invalid("%w", err)
	}
	c := &Client{}
	if config.Endpoints, err = redirect.Admit(c, config.Endpoints); err != nil {
		return nil, invalid("%w", err)
	}
	s, err := startSession(config)
	if err != nil {
		redirect.Forget(c)
		return nil, invalid("%w", err)
	}
	c.config, c.cluster, c.session = config, s.cluster, s
	c.published = newPublications(c)
	c.stopping, c.beginStopping = context.WithCancel(context.Background())
	c.closing, c.beginClosing = context.WithCancel(c.stopping)
	c.close = sync.OnceValue(c.shutDown)
	return c, nil
}

// SetEndpoints replaces the endpoints for all later connections. The session and its holds continue.
func (c *Client) SetEndpoints(endpoints ...string) error {
	endpoints, err := redirect.Admit(c, endpoints)
	if err != nil {
		return invalid("%w", err)
	}
	if err := c.cluster.SetEndpoints(endpoints); err != nil {
		return invalid("%w", err)
	}
	c.session.keep()
	c.session.retry()
	return nil
}

// SetLogin replaces the credentials for the next authentication. Call it before the old ones stop working. A session
// stays with the user who opened it, for as long as that user can authenticate. The password also replaces a password
// file.
func (c *Client) SetLogin(user, password string) error {
	if user == "" || password == "" || !utf8.ValidString(user) || !utf8.ValidString(password) {
		return invalid("the user and the password must be UTF-8, and not empty")
	}
	c.cluster.SetLogin(user, password)
	c.session.keep()
	c.session.retry()
	return nil
}

// follow runs once again and again, until ctx ends, the client is closed, or an error does not pass.
func (c *Client) follow(ctx context.Context, once func(ctx context.Context, generation int) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(c.stopping, cancel)()
	err := c.cluster.Repeat(ctx, func(generation int) error { return once(ctx, generation) })
	if err == context.Canceled && c.stopping.Err() != nil {
		return ErrClosed
	}
	return fromCall(err)
}
