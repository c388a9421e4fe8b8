package holdfast

import (
	"context"
	"net/http"
	"testing"
	"time"
)

func TestOnlyAWaitThatCouldNeverSucceedIsRefused(t *testing.T) {
	type key struct{}
	hf := startMember(t, func(w http.ResponseWriter, _ *http.Request) { answer(w, nil) }).connect(t, patient)
	nothing := func(context.Context, *Held) error { return nil }
	under := func(lock Lock, inner func(context.Context) error) func(context.Context) error {
		return func(ctx context.Context) error {
			return lock.Do(ctx, func(ctx context.Context, _ *Held) error { return inner(ctx) })
		}
	}
	take := func(lock Lock) func(context.Context) error {
		return func(ctx context.Context) error { return lock.Do(ctx, nothing) }
	}
	detached := func(inner func(context.Context) error) func(context.Context) error {
		return func(ctx context.Context) error { return inner(context.WithoutCancel(ctx)) }
	}
	a, b, read, two := hf.Lock("a"), hf.Lock("b"), hf.ReadLock("a"), hf.Semaphore("a", 2)
	for _, refused := range []func(context.Context) error{
		under(a, take(a)),
		under(a, take(read)),
		under(read, take(hf.All(b, a))),
		under(a, under(b, take(a))),
		under(two, under(two, take(two))),
		under(a, func(ctx context.Context) error { return a.Do(context.WithValue(ctx, key{}, 1), nothing) }),
		under(a, func(ctx context.Context) error { _, err := hf.Once("a", "1").Do(ctx, nil); return err }),
	} {
		is(t, refused(t.Context()), ErrInvalid)
	}
	// This member grants everything.
	for _, sent := range []func(context.Context) error{
		under(a, take(b)),
		under(a, take(a.Wait(time.Minute))),
		under(read, take(read)),
		under(two, take(two)),
		under(a, detached(take(a))),
		under(a, detached(under(b, take(a)))),
	} {
		is(t, sent(t.Context()), nil)
	}
	is(t, a.Do(t.Context(), func(ctx context.Context, h *Held) error {
		is(t, h.Downgrade(ctx), nil)
		return read.Do(ctx, nothing)
	}), nil)
}
