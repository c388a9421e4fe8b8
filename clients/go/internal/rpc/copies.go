package rpc

// A proxy that chooses a member for each call may give an Attach to one that hangs. So the same Attach is sent on further
// calls until one has headers. The copies have one epoch, so the cluster applies at most one, and refuses the others.

import (
	"context"
	"sync/atomic"
	"time"
)

const (
	// More copies would not fit into the time for the answer.
	maxCopies = 8
	// A healthy member needs this long on a busy machine.
	minCopyPause = 100 * time.Millisecond
)

// runCopies runs the call whose Attach is in the line's outbox. The copy that receives a message becomes the stream.
func (c *Cluster) runCopies(ctx context.Context, line *Line, call exchange) *Error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	undecided, decide := context.WithCancel(ctx)
	defer decide()
	var winner atomic.Pointer[Outbox]
	var isServed atomic.Bool
	type ending struct {
		outbox  *Outbox
		failure *Error
	}
	endings := make(chan ending, maxCopies)
	run := func(outbox *Outbox) {
		defer outbox.Close()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		spare := context.AfterFunc(undecided, cancel)
		own := call
		own.body = outbox
		own.accepted = func() bool { isServed.Store(true); return true }
		own.receive = func(message []byte) bool {
			if winner.CompareAndSwap(nil, outbox) {
				// The session sends nothing more until it has received Attached.
				line.Outbox = outbox
				spare()
				decide()
			}
			return winner.Load() == outbox && call.receive(message)
		}
		_, failure := line.login.runWith(ctx, line.conn, own, line.token)
		endings <- ending{outbox, failure}
	}

	original := line.Outbox
	go run(original.clone())
	for started, running := 1, 1; ; {
		var next <-chan time.Time
		if started < maxCopies && !isServed.Load() {
			next = time.After(max(c.options.CopyPause, minCopyPause))
		}
		select {
		case <-next:
			if !isServed.Load() {
				started++
				running++
				go run(original.clone())
			}
		case ended := <-endings:
			running--
			isServed.Store(true)
			if running == 0 || ended.failure == nil || ended.failure.Reason != "SUPERSEDED" {
				winner.CompareAndSwap(nil, ended.outbox)
			}
			if winner.Load() == ended.outbox {
				return ended.failure
			}
		}
	}
}
