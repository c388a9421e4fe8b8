package rpc

// One attempt of a call on the shared channel, and what happens while it waits.

import (
	"context"
	"maps"
	"net/http"
	"sync/atomic"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
)

// A reply is the end of an attempt. It has at most one of its two errors.
type reply struct {
	message  []byte
	metadata http.Header
	failure  *Error
	// veto is the error of Call.Check, so nothing was sent.
	veto error
}

// A watchedCall counts the checks that a call has waited through, in all its attempts.
type watchedCall struct{ checks atomic.Int32 }

// watch checks the member whenever the channel has been silent for too long, until ctx ends or stop is called.
func (c *Cluster) watch(ctx context.Context, ch *channel, call *watchedCall) (stop func() bool) {
	since := time.Now()
	if conn := ch.connection(); conn != nil && call.checks.Load() == 0 {
		// Callers may give up before a check is due, so their waits add up.
		since = conn.ask()
	}
	timeLeft := func() time.Duration {
		if conn := ch.connection(); conn != nil {
			if heardAt := conn.lastHeard(); heardAt.After(since) {
				since = heardAt
			}
		}
		return protocol.Doubled(protocol.CheckAfter, int(call.checks.Load())) - time.Since(since)
	}
	return time.AfterFunc(timeLeft(), func() {
		for ctx.Err() == nil && ch.gone.Err() == nil {
			if left := timeLeft(); left > 0 {
				Pause(ctx, left)
				continue
			}
			call.checks.Add(1)
			c.check(ctx, &ch.target)
			if since = time.Now(); c.mayHaveProxies() {
				// With further probes, a round robin would give the next sending to the same member again.
				return
			}
		}
	}).Stop
}

// attempt sends a call to the member of a channel, and waits for the response.
func (c *Cluster) attempt(ctx context.Context, ch *channel, call *runningCall) reply {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	template, isRepeatable := exchange{method: call.Method, metadata: call.Metadata}, call.isRepeatable()
	if call.ticket.number != 0 {
		template.metadata = http.Header{"Holdfast-Write": {call.ticket.String()}}
		maps.Copy(template.metadata, call.Metadata)
	}
	var hasResponse, isCopied atomic.Bool
	template.accepted = func() { hasResponse.Store(true) }
	send := func() reply {
		defer c.watch(ctx, ch, &call.watchedCall)()
		var message []byte
		once, began := template, time.Now()
		once.body, once.receive = framed(call.Request), func(received []byte) bool { message = received; return true }
		result := c.send(ctx, ch, once, isRepeatable, call.Check)
		if result.message = message; result.failure == nil && result.veto == nil {
			c.tookNanoseconds.Store(int64(time.Since(began)))
		}
		return result
	}
	if !isRepeatable {
		return send()
	}

	// A proxy may choose a member for each call, so that a probe proves nothing. The original continues beside its copies,
	// because the cluster may only be slow.
	copies := make(chan reply, 1)
	delay := max(protocol.ProxyPatience, 2*time.Duration(c.tookNanoseconds.Load()))
	defer time.AfterFunc(delay, func() {
		for ctx.Err() == nil && !hasResponse.Load() && c.mayHaveProxies() {
			isCopied.Store(true)
			go func() {
				if copied := send(); copied.isFinal() {
					offer(copies, copied)
					cancel()
				}
			}()
			delay *= 2
			Pause(ctx, delay)
		}
	}).Stop()
	result := send()
	// No copy is sent after this.
	cancel()
	if result.isFinal() {
		return result
	}
	select {
	case copied := <-copies:
		return copied
	default:
		call.isInDoubt = call.isInDoubt || isCopied.Load() && !call.IsIdempotent
		return result
	}
}

func (r reply) isFinal() bool {
	return r.veto == nil && (r.failure == nil || r.failure.IsFinal)
}

// send waits for the connection and the token, and makes the call. The end of the channel ends all of that, except a call
// that was sent and is not repeatable.
func (c *Cluster) send(ctx context.Context, ch *channel, call exchange, isRepeatable bool, check func() error) reply {
	movable, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(ch.gone, func() { cancel(ErrSilent) })()
	c.mu.Lock()
	login := c.login
	c.mu.Unlock()
	var token *string
	conn, failure := ch.await(movable)
	if failure == nil {
		token, failure = login.loggedIn(movable, conn)
	}
	if check != nil {
		if veto := check(); veto != nil {
			return reply{veto: veto}
		}
	}
	if failure != nil {
		return reply{failure: failure}
	}
	if isRepeatable {
		ctx = movable
	}
	metadata, failure := login.runWith(ctx, conn, call, token)
	// A proxy that balances calls may give a stray member the first of each connection.
	if single, ok := call.body.(*singleBody); ok && failure != nil && failure.Cluster != "" {
		call.body = framed(single.message)
		metadata, failure = login.runWith(ctx, conn, call, token)
	}
	if failure == nil {
		ch.hasServed.Store(true)
	}
	return reply{metadata: metadata, failure: failure}
}

// offer sends a value unless the channel is full.
func offer[T any](channel chan T, value T) {
	select {
	case channel <- value:
	default:
	}
}
