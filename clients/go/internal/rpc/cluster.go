// Package rpc makes gRPC calls to the members of a cluster, over the HTTP/2 of net/http, with TLS, login and failover.
//
// Each Session stream has a connection of its own, so that no other call delays a renewal. All other calls share one.
package rpc

import (
	"bytes"
	"context"
	"errors"
	"net/http"
	"net/url"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

// The pause between attempts doubles from minPause to maxPause.
const (
	minPause = 10 * time.Millisecond
	maxPause = 500 * time.Millisecond
)

var errStreamEnded = errors.New("the member has ended the stream")

// Options describe a cluster and its user.
type Options struct {
	Endpoints      []string
	TLS            TLS
	User, Password string
	// DialTimeout limits a connection and its handshake, Timeout a Call with all its attempts.
	DialTimeout, Timeout time.Duration
}

// A Cluster is safe for concurrent use.
type Cluster struct {
	options Options
	members []*url.URL
	closed  context.Context
	// Close ends all calls and connections.
	Close context.CancelFunc

	mu sync.Mutex
	// shared is the connection to the member current.
	shared  *conn
	current int
	// login is nil until one has succeeded, and after its token was refused.
	login *login
	// logins has the running ones, by member.
	logins map[int]*login
}

// New checks the endpoints and the TLS files. It does not connect.
func New(options Options) (*Cluster, error) {
	c := &Cluster{options: options, logins: map[int]*login{}}
	for _, endpoint := range options.Endpoints {
		member, err := parseEndpoint(endpoint, options.TLS)
		if err == nil && member.Scheme == "https" {
			_, err = options.TLS.config(member.Hostname())
		}
		if err != nil {
			return nil, err
		}
		c.members = append(c.members, member)
	}
	c.closed, c.Close = context.WithCancel(context.Background())
	c.shared = c.newConn(0)
	return c, nil
}

// Size returns the number of members.
func (c *Cluster) Size() int { return len(c.members) }

// Endpoint returns the URL of a member.
func (c *Cluster) Endpoint(member int) string { return c.members[member].String() }

// Session runs a Session stream until it fails, ctx ends or receive returns an error. It never returns nil.
func (c *Cluster) Session(ctx context.Context, member int, outbox *Outbox, receive func([]byte) error) *Error {
	conn := c.newConn(member)
	defer conn.close()
	defer outbox.Close()
	// The transport does not notice the end of ctx while it waits for the outbox.
	defer context.AfterFunc(ctx, conn.close)()
	var err error
	call := exchange{method: wire.SessionMethod, body: outbox, receive: func(message []byte) bool {
		err = receive(message)
		return err == nil
	}}
	if _, failure := c.authorized(ctx, member, conn, call); failure != nil {
		return failure
	}
	if err == nil {
		err = errStreamEnded
	}
	return broken(c.Endpoint(member), err)
}

// A Call is a request with one response.
type Call struct {
	Method   string
	Metadata http.Header
	Request  []byte
	// ReadOnly calls are repeated after any transient failure. Others are repeated only if they had no effect,
	// because an attempt that takes effect late could undo the caller's next write.
	ReadOnly bool
}

// Call returns a response and its metadata. Its error is that of ctx, ErrClosed or an *Error.
func (c *Cluster) Call(ctx context.Context, call Call) (response []byte, metadata http.Header, err error) {
	limited, cancel := context.WithTimeout(ctx, c.options.Timeout)
	defer cancel()
	patience := c.options.Timeout
	if call.ReadOnly {
		patience /= 2
	}
	request := appendFrame(nil, call.Request)
	keep := func(message []byte) bool { response = message; return true }
	for pause := minPause; ; pause = min(2*pause, maxPause) {
		member, conn := c.connection()
		attempt, cancel := context.WithTimeout(limited, patience)
		once := exchange{call.Method, call.Metadata, bytes.NewReader(request), keep}
		metadata, failure := c.authorized(attempt, member, conn, once)
		cancel()
		if failure == nil {
			return response, metadata, nil
		}
		if err := c.giveUp(ctx, conn, failure); err != nil {
			return nil, nil, err
		}
		if !call.ReadOnly && !failure.NoEffect {
			failure.Message += "; the write may or may not take effect"
			return nil, nil, failure
		}
		if !sleep(limited, pause) {
			if err := ctx.Err(); err != nil {
				return nil, nil, err
			}
			return nil, nil, failure
		}
	}
}

// Follow runs a stream of responses until receive returns false, and starts it again after transient failures,
// each time with a new request. Its error is that of ctx, ErrClosed or an *Error.
func (c *Cluster) Follow(ctx context.Context, method string, request func() []byte, receive func([]byte) bool) error {
	for pause := minPause; ; pause = min(2*pause, maxPause) {
		member, conn := c.connection()
		started, wanted := time.Now(), true
		body := bytes.NewReader(appendFrame(nil, request()))
		_, failure := c.authorized(ctx, member, conn, exchange{method, nil, body, func(message []byte) bool {
			wanted = receive(message)
			return wanted
		}})
		if !wanted {
			return nil
		}
		if failure == nil {
			failure = broken(c.Endpoint(member), errStreamEnded)
		}
		if err := c.giveUp(ctx, conn, failure); err != nil {
			return err
		}
		if time.Since(started) > maxPause {
			pause = minPause
		}
		if !sleep(ctx, pause) {
			return ctx.Err()
		}
	}
}

// giveUp returns the error that ends a call after a failure. If there is none, it prepares the next attempt.
func (c *Cluster) giveUp(ctx context.Context, used *conn, failure *Error) error {
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case c.closed.Err() != nil:
		return ErrClosed
	case !failure.Transient():
		return failure
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	// A member that only sheds load keeps the connection, on which other calls are running.
	if c.shared == used && !failure.Relogin && failure.Code != ResourceExhausted {
		c.rotate()
	}
	return nil
}

// Avoid moves the calls away from a member that does not answer.
func (c *Cluster) Avoid(member int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.current == member {
		c.rotate()
	}
}

func (c *Cluster) rotate() {
	c.shared.close()
	c.current = (c.current + 1) % len(c.members)
	c.shared = c.newConn(c.current)
}

func (c *Cluster) connection() (int, *conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.current, c.shared
}

// sleep reports whether the pause has passed before ctx ended.
func sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-time.After(pause):
		return true
	case <-ctx.Done():
		return false
	}
}
