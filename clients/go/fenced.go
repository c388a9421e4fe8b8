package holdfast

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

// Get reads a key if the lock is still held at that moment, and fails with [ErrStale] otherwise.
func (h *Held) Get(ctx context.Context, key string) (value string, found bool, err error) {
	return get(ctx, h.fenced, key)
}

// Put writes a key if the lock is still held when the cluster applies the write, and fails with [ErrStale] otherwise.
// Any holder passes, also of a read lock or a semaphore.
//
// It is repeated like [Client.Put], and fails with [ErrOutcomeUnknown] if the lock is lost meanwhile. Cancelled work can still
// save its state during [Config.Grace], with a context from [context.WithoutCancel].
func (h *Held) Put(ctx context.Context, key, value string) error {
	return h.lock.client.put(ctx, h.fenced, key, value)
}

// Delete deletes a key as [Held.Put] writes one, and reports whether it existed.
func (h *Held) Delete(ctx context.Context, key string) (existed bool, err error) {
	return h.lock.client.delete(ctx, h.fenced, key)
}

// Transact is [Client.Transact], fenced like [Held.Put].
func (h *Held) Transact(ctx context.Context, txn Txn) (applied bool, err error) {
	return h.lock.client.transact(ctx, h.fenced, txn)
}

// Proclaim changes the value that observers see of this leader, until the end of its term. It fails like [Held.Put].
func (h *Held) Proclaim(ctx context.Context, value string) error {
	h.fencing.RLock()
	defer h.fencing.RUnlock()
	if h.shared || h.lock.wants[0].Limit != 1 {
		return invalid("%q is not held exclusively", h.name())
	}
	_, err := h.callWithFences(ctx, rpc.Call{Method: wire.PutMethod, Request: wire.EncodeValueChange(h.key, value)})
	return err
}

// fenced makes a call with a fence for each name, and requires that the member has checked them.
func (h *Held) fenced(ctx context.Context, call rpc.Call) ([]byte, error) {
	h.fencing.RLock()
	defer h.fencing.RUnlock()
	return h.callWithFences(ctx, call)
}

// callWithFences needs fencing.
func (h *Held) callWithFences(ctx context.Context, call rpc.Call) ([]byte, error) {
	call.Metadata = http.Header{}
	for _, want := range h.lock.wants {
		call.Metadata.Add(fence(want.Name, h.Token, h.shared || want.Limit > 1))
	}
	response, metadata, err := h.call(ctx, call)
	if err == nil && metadata.Get("Holdfast-Fence-Checked") != strconv.Itoa(len(h.lock.wants)) {
		err = fmt.Errorf("%w: the endpoint has performed the call without checking its fence", ErrUnsupported)
	}
	return response, err
}

// fence returns the metadata for one name.
func fence(name string, token int64, shared bool) (key, value string) {
	key, value = "Holdfast-Fence", name+"="+strconv.FormatInt(token, 10)
	if shared {
		key += "-Shared"
	}
	// Proxies may trim spaces and split at commas.
	if strings.ContainsFunc(name, func(r rune) bool { return r <= ' ' || r > '~' || r == ',' }) {
		return key + "-Bin", base64.RawStdEncoding.EncodeToString([]byte(value))
	}
	return key, value
}

// call makes a call that depends on the token. A refusal proves the loss, which the stream may not have reported yet.
func (h *Held) call(ctx context.Context, call rpc.Call) ([]byte, http.Header, error) {
	s := h.lock.client.session
	// A caller that gets ErrStale finds the context of its work ended.
	defer h.cancelNow()
	call.Check = h.checkToken
	if err := call.Check(); err != nil {
		return nil, nil, err
	}
	response, metadata, err := s.cluster.Call(ctx, call)
	_, isInDoubt := err.(rpc.Doubt)
	var failure *rpc.Error
	if err = fromCall(err); errors.Is(err, ErrStale) || errors.As(err, &failure) && failure.Stale() {
		s.lockAndStep(protocol.Stale{Handle: h.handle})
	}
	if isInDoubt && err == context.Canceled && errors.Is(context.Cause(ctx), ErrLost) {
		err = fmt.Errorf("%w: %q is lost (%w)", ErrOutcomeUnknown, h.name(), err)
	}
	return response, metadata, err
}

// checkToken fails if the token must no longer be sent.
func (h *Held) checkToken() error {
	s := h.lock.client.session
	s.mu.Lock()
	defer s.mu.Unlock()
	s.step(protocol.Tick{})
	isLost := !h.writesUntil.IsZero() && time.Until(h.writesUntil) <= 0
	// Another cluster may have given the same token to another holder.
	_, generation := s.cluster.Home()
	if h.released || generation != h.generation || isLost {
		return fmt.Errorf("%w: %q is released or lost", ErrStale, h.name())
	}
	return nil
}
