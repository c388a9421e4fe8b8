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
	// IsIdempotent calls are repeated after any transient failure. The others must be puts, deletes or transactions, which get
	// a number for that. If the cluster does not support numbers, they are repeated only if they had no effect.
	IsIdempotent bool
	// Check, if set, can end the call before each attempt.
	Check func() error
	// isOptional calls end at an endpoint that does not know their method.
	isOptional bool
}

// A Doubt is the end of a write that may have been applied, or may still be.
type Doubt struct{ Cause error }

func (d Doubt) Error() string { return d.Cause.Error() }

type runningCall struct {
	Call
	watchedCall
	ticket    ticket
	isInDoubt bool
}

func (r *runningCall) isRepeatable() bool { return r.IsIdempotent || r.ticket.number != 0 }

// Call returns a response and its metadata. Its error is that of ctx or Check, ErrClosed or an *Error, or a Doubt with
// one of these.
func (c *Cluster) Call(ctx context.Context, call Call) (response []byte, metadata http.Header, err error) {
	running := &runningCall{Call: call}
	last, err := c.persist(ctx, running)
	c.writer.end(&running.ticket, running.isInDoubt)
	if running.isInDoubt {
		err = Doubt{err}
	}
	return last.message, last.metadata, err
}

// persist makes attempts until the call has an outcome, or its time is over.
func (c *Cluster) persist(ctx context.Context, call *runningCall) (reply, error) {
	limited, cancel := context.WithTimeoutCause(ctx, c.options.Timeout, ErrSilent)
	defer cancel()
	for pause := minPause; ; pause = min(2*pause, maxPause) {
		var last reply
		var used *channel
		if !call.IsIdempotent {
			last.failure = c.number(limited, &call.ticket)
		}
		if last.failure == nil {
			used = c.channel()
			last = c.attempt(limited, used, call)
		}
		failure := last.failure
		switch {
		case last.veto != nil:
			return reply{}, last.veto
		case failure == nil:
			call.isInDoubt = false
			return last, nil
		case failure.Reason == writeOvertaken:
			call.isInDoubt, used = false, nil
			c.writer.end(&call.ticket, false)
		case failure.Reason == writeForgotten:
			c.writer.noteForgotten(call.ticket.lease)
			if used = nil; call.isInDoubt {
				return reply{}, failure
			}
			c.writer.end(&call.ticket, false)
		case failure.IsFinal:
			call.isInDoubt = false
			return reply{}, failure
		case failure.Cause == ErrClosed:
			return reply{}, ErrClosed
		case failure.lacksRoute && call.isOptional:
			return reply{}, failure
		case failure.Transient() && !failure.NoEffect && !call.IsIdempotent:
			call.isInDoubt = true
		}
		if err := c.giveUp(ctx, used, failure); err != nil {
			return reply{}, err
		}
		if call.isInDoubt && !call.isRepeatable() || !sleep(limited, pause) {
			return reply{}, cmp.Or[error](ctx.Err(), failure)
		}
	}
}

var errReplaced = errors.New("another cluster has replaced that of the stream")

// Stream passes the responses of one stream to receive, with the empty heartbeats, until that returns false. It also
// returns nil if the stream ends, or the cluster is no longer that of this generation. Call it from Repeat.
func (c *Cluster) Stream(ctx context.Context, generation int, method string, request []byte, receive func([]byte) bool) error {
	checkGeneration := func() error {
		if _, present := c.Home(); present != generation {
			return errReplaced
		}
		return nil
	}
	// Until its first message, a stream waits like any call.
	waiting, endWait := context.WithCancel(ctx)
	defer endWait()
	ch := c.channel()
	defer c.watch(waiting, ch, new(watchedCall))()
	call := exchange{method: method, metadata: http.Header{"Holdfast-Heartbeat": {"true"}}, body: framed(request), patience: maxSilence}
	call.receive = func(message []byte) bool {
		endWait()
		return checkGeneration() == nil && receive(message)
	}
	failure := c.send(ctx, ch, call, true, checkGeneration).failure
	if failure == nil {
		return nil
	}
	if failure.Cause == ErrSilent && c.mayHaveProxies() {
		// The next stream's check judges the connection. The question on a new one would move a round robin on.
		ch = nil
	}
	return cmp.Or[error](c.giveUp(ctx, ch, failure), failure)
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

// giveUp returns the error that ends a call after a failure. If there is none, it prepares the next attempt.
func (c *Cluster) giveUp(ctx context.Context, used *channel, failure *Error) error {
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
