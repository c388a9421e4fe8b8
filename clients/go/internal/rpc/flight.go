package rpc

import "context"

// A flight is work that its callers share, and that continues when they give up.
type flight[T any] struct {
	done    chan struct{}
	result  T
	failure *Error
}

// orStart returns this flight if it still runs, and otherwise a new one. The receiver may be nil.
func (f *flight[T]) orStart(work func() (T, *Error)) *flight[T] {
	if f != nil {
		select {
		case <-f.done:
		default:
			return f
		}
	}
	next := &flight[T]{done: make(chan struct{})}
	go func() {
		defer close(next.done)
		next.result, next.failure = work()
	}()
	return next
}

// wait returns the result, for a call to this endpoint that cannot be sent without it.
func (f *flight[T]) wait(ctx context.Context, endpoint string) (result T, failure *Error) {
	select {
	case <-f.done:
		if f.failure != nil {
			return result, f.failure.before()
		}
		return f.result, nil
	case <-ctx.Done():
		return result, unsent(endpoint, ErrSilent)
	}
}
