package rpc

// Numbers writes, so that the cluster recognizes a repetition. proto/holdfast/v1/keys.proto has the rules.

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

const (
	maxSlots = math.MaxUint16 + 1
	// After a refusal, OpenWriter is not called again for so long.
	refusedWriterPause = 5 * time.Second
)

// A writer is the lease on which the cluster remembers this client's writes.
type writer struct {
	mu sync.Mutex
	// lease is the latest from OpenWriter, for the user of login. It takes new writes while it isUsable.
	lease    int64
	login    *login
	isUsable bool
	// openAt is when OpenWriter is due.
	openAt   time.Duration
	opening  *flight[struct{}]
	isClosed bool

	number, abandoned uint64
	// slots counts those that were ever used. The cluster keeps a row for each, so free ones are used first.
	slots int
	free  []int
}

// A ticket identifies one write in all its attempts. Its number is 0 if the write has none.
type ticket struct {
	lease             int64
	number, abandoned uint64
	slot              int
}

func (t ticket) String() string {
	return fmt.Sprintf("%d.%d.%d.%d", t.lease, t.number, t.slot, t.abandoned)
}

// number precedes each attempt of a write, and gives it a ticket if it has none and the cluster supports that.
func (c *Cluster) number(ctx context.Context, own *ticket) *Error {
	c.mu.Lock()
	login, endpoint := c.login, c.members[c.current%len(c.members)].String()
	c.mu.Unlock()
	w := &c.writer
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.login != login {
		w.login, w.isUsable, w.openAt = login, false, 0
	}
	for !w.isClosed && c.options.Now() >= w.openAt {
		w.opening = w.opening.orStart(func() (struct{}, *Error) { return struct{}{}, c.openWriter(endpoint) })
		running := w.opening
		w.mu.Unlock()
		_, failure := running.wait(ctx, endpoint)
		w.mu.Lock()
		if failure != nil {
			return failure
		}
	}
	switch {
	case w.isClosed:
		return &Error{Endpoint: endpoint, Code: Unavailable, Message: ErrClosed.Error(), Cause: ErrClosed, NoEffect: true}
	case own.number != 0 || !w.isUsable:
		return nil
	case len(w.free) == 0 && w.slots == maxSlots:
		text := fmt.Sprintf("this client has %d writes in flight: too many requests", maxSlots)
		return &Error{Endpoint: endpoint, Code: ResourceExhausted, Message: text, NoEffect: true}
	case len(w.free) == 0:
		w.free = append(w.free, w.slots)
		w.slots++
	}
	w.number++
	last := len(w.free) - 1
	*own = ticket{lease: w.lease, number: w.number, abandoned: w.abandoned, slot: w.free[last]}
	w.free = w.free[:last]
	return nil
}

// openWriter renews or replaces the lease. A refusal is no failure, because writes can go without a number.
func (c *Cluster) openWriter(endpoint string) *Error {
	w := &c.writer
	w.mu.Lock()
	call := Call{Method: wire.OpenWriterMethod, Request: wire.EncodeLease(w.lease), IsIdempotent: true, isOptional: true}
	login, sentAt := w.login, c.options.Now()
	w.mu.Unlock()
	response, _, err := c.Call(c.closed, call)
	var lease, ttlSeconds int64
	if err == nil {
		lease, ttlSeconds, err = wire.DecodeOpenWriter(response)
	}
	var failure *Error
	if err != nil && !errors.As(err, &failure) {
		return unsent(endpoint, err)
	}
	if failure != nil && !failure.lacksRoute && (failure.Transient() || failure.Code == Unauthenticated) {
		return failure
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case w.login != login:
	case failure != nil:
		w.openAt = c.options.Now() + refusedWriterPause
	default:
		w.lease, w.isUsable = lease, true
		// A slow answer must not make the next call due at once.
		w.openAt = max(sentAt+time.Duration(ttlSeconds)*time.Second/2, c.options.Now()+time.Second)
	}
	return nil
}

// end frees the slot of a write. One that is in doubt cannot be applied after any later write.
func (w *writer) end(own *ticket, isInDoubt bool) {
	if own.number == 0 {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if isInDoubt {
		w.abandoned = max(w.abandoned, own.number)
	}
	w.free = append(w.free, own.slot)
	*own = ticket{}
}

// noteForgotten makes OpenWriter due, unless the lease was replaced meanwhile.
func (w *writer) noteForgotten(lease int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.lease == lease && w.isUsable {
		w.isUsable, w.openAt = false, 0
	}
}

// CloseWriter refuses further writes, and revokes their lease. After a failure, that expires by itself.
func (c *Cluster) CloseWriter(ctx context.Context) {
	w := &c.writer
	w.mu.Lock()
	w.isClosed = true
	lease := w.lease
	w.mu.Unlock()
	if lease != 0 {
		_, _, _ = c.Call(ctx, Call{Method: wire.LeaseRevokeMethod, Request: wire.EncodeLease(lease), IsIdempotent: true})
	}
}
