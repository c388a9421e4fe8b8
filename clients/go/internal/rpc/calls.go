package rpc

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"net/http"
	"time"
)

const (
	// The pause between the attempts of a call doubles from minPause to maxPause.
	minPause = 10 * time.Millisecond
	maxPause = 500 * time.Millisecond
	// Streams are repeated for the whole of an outage, so their pause grows further, until one has lasted as long.
	maxStreamPause = 3 * time.Second
	// A member sends a heartbeat after 2 s.
	maxSilence = 5 * time.Second
)

// A Call is a request with one response.
type Call struct {
	Method   string
	Metadata http.Header
	Request  []byte
	// ReadOnly calls are repeated after any transient failure. Others are repeated only if they had no effect,
	// because an attempt that takes effect late could undo the caller's next write.
	ReadOnly bool
	// Check, if set, can end the call before each attempt.
	Check func() error
}

// Call returns a response and its metadata. Its error is that of ctx or Check, ErrClosed or an *Error.
func (c *Cluster) Call(ctx context.Context, call Call) (response []byte, metadata http.Header, err error) {
	limited, cancel := context.WithTimeoutCause(ctx, c.options.Timeout, ErrSilent)
	defer cancel()
	once := exchange{method: call.Method, metadata: call.Metadata}
	once.receive = func(message []byte) bool { response = message; return true }
	if call.ReadOnly {
		once.patience = c.options.Patience
	}
	for pause := minPause; ; pause = min(2*pause, maxPause) {
		conn, failure := c.connection(limited)
		if call.Check != nil {
			if err := call.Check(); err != nil {
				return nil, nil, err
			}
		}
		if once.body = framed(call.Request); failure == nil {
			if metadata, failure = c.attempt(limited, conn, once); failure == nil {
				return response, metadata, nil
			}
		}
		inDoubt := !call.ReadOnly && !failure.NoEffect
		if err := c.giveUp(ctx, conn, failure); err != nil && !(err == ErrClosed && inDoubt) {
			return nil, nil, err
		}
		if failure.InDoubt = inDoubt; inDoubt || !sleep(limited, pause) {
			return nil, nil, cmp.Or[error](ctx.Err(), failure)
		}
	}
}

// Stream passes the responses of one stream to receive, with the empty heartbeats, until that returns false. It also
// returns nil if the stream should be opened again, as when the cluster is no longer that of this generation.
func (c *Cluster) Stream(ctx context.Context, generation int, method string, request []byte, receive func([]byte) bool) error {
	conn, failure := c.connection(ctx)
	if failure == nil && conn.generation == generation {
		heartbeat := http.Header{"Holdfast-Heartbeat": {"true"}}
		_, failure = c.attempt(ctx, conn, exchange{method, heartbeat, framed(request), func(message []byte) bool {
			_, present := c.Home()
			return present == generation && receive(message)
		}, maxSilence, nil})
	}
	if failure == nil {
		return nil
	}
	return c.giveUp(ctx, conn, failure)
}

// Repeat runs once again and again, until ctx ends or once returns an error that does not pass.
func (c *Cluster) Repeat(ctx context.Context, once func(generation int) error) error {
	for pause := minPause; ; pause = min(2*pause, maxStreamPause) {
		started := time.Now()
		_, generation := c.Home()
		var failure *Error
		if err := once(generation); err != nil && !(errors.As(err, &failure) && (failure.Transient() || failure.Code == DataLoss)) {
			return err
		}
		if time.Since(started) >= maxStreamPause {
			pause = minPause
		}
		if !sleep(ctx, pause) {
			return ctx.Err()
		}
	}
}

func (c *Cluster) attempt(ctx context.Context, conn *conn, call exchange) (http.Header, *Error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// Only reads and streams have a patience.
	if call.patience > 0 {
		defer context.AfterFunc(conn.abandoned, cancel)()
	}
	c.mu.Lock()
	login := c.login
	c.mu.Unlock()
	metadata, failure := login.run(ctx, conn, call)
	// A proxy that balances calls may give a stray member the first of each connection.
	if single, ok := call.body.(*singleBody); ok && failure != nil && failure.Cluster != "" {
		call.body = framed(single.message)
		return login.run(ctx, conn, call)
	}
	return metadata, failure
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
	case used != nil && !failure.Relogin && failure.Code != ResourceExhausted && failure.Cause != errSpent:
		c.leave(used)
	}
	return nil
}

// leave sends later calls to the next member. Those that run are not disturbed.
func (c *Cluster) leave(used *conn) {
	c.avoid(used.address)
	used.retire()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.shared == used {
		if c.shared = nil; c.members[c.current%len(c.members)] == used.url {
			c.current++
		}
	}
}

func (c *Cluster) connection(ctx context.Context) (*conn, *Error) {
	c.mu.Lock()
	if shared := c.shared; shared != nil && shared.usable() && shared.generation == c.generation {
		c.mu.Unlock()
		// Callers may give up before a call's own limit, so the silence is measured here too.
		if shared.ask() > c.options.Patience {
			c.leave(shared)
			return c.connection(ctx)
		}
		return shared, nil
	} else if shared != nil {
		shared.retire()
	}
	member := c.members[c.current%len(c.members)]
	c.connecting = c.connecting.orStart(func() (*conn, *Error) {
		ctx, cancel := context.WithTimeoutCause(c.closed, max(c.options.Patience, c.options.DialTimeout), ErrSilent)
		defer cancel()
		conn, failure := c.connect(context.WithValue(ctx, soleAttempt{}, true), member)
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.shared = conn; failure != nil {
			c.current++
		}
		return conn, failure
	})
	running := c.connecting
	c.mu.Unlock()
	return running.wait(ctx, member.String())
}

// sleep reports whether the pause, less a jitter of up to a quarter, has passed before ctx ended.
func sleep(ctx context.Context, pause time.Duration) bool {
	return Pause(ctx, pause-rand.N(pause/4)) == nil
}

// Pause returns the error of ctx, as soon as there is one.
func Pause(ctx context.Context, length time.Duration) error {
	select {
	case <-time.After(length):
	case <-ctx.Done():
	}
	return ctx.Err()
}
