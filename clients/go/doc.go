// Package holdfast takes locks, semaphores and leaderships in a Holdfast cluster, and keeps configuration there.
//
//	hf, err := holdfast.Connect(ctx, holdfast.FromEnv())
//	if err != nil {
//		return err
//	}
//	defer hf.Close()
//	return hf.Lock("invoice/42").Do(ctx, func(ctx context.Context, h *holdfast.Held) error {
//		return bill(ctx, h.Token) // ctx ends if the lock is lost
//	})
//
// A process needs one [Client]. It renews one lease for all its locks, and moves to another member when one fails.
// The cluster chooses the TTL of that lease, unless [Config.TTL] is set.
// Goroutines exclude each other as processes do, and all are served in the order of their requests.
//
// # Loss
//
// A lock is lost if the cluster does not confirm the lease in time, or if another client removes it. The context of
// the work then ends with a [*LostError] as its [context.Cause], and [Lock.Do] returns that error. In the first case,
// the work has [Config.Grace] to stop before another client can get the lock.
//
// # Fencing
//
// A process can be paused between any check and its next write. Only the receiver of that write can refuse it, by
// the fencing token. [Held.Put] and [Held.Delete] do that for keys in Holdfast. In an SQL database:
//
//	UPDATE doc SET fence = GREATEST(fence, $floor) WHERE id = $id AND fence <= $token
//
// with [Held.Floor] and [Held.Token], in the transaction that writes. If it changes no row, stop. A semaphore needs
// one such row for each [Held.Slot], with the token instead of the floor.
//
// # No re-entry
//
// Work that asks for a lock that it holds would wait for itself, so pass the [Held] on instead. With the context of the
// work, or one that only adds values to it, such a request fails with [ErrInvalid] unless it has a [Lock.Wait]. With any other
// context it waits. So can a second read lock, if a writer is queued between the two.
//
// Requests of [Client.All] cannot deadlock each other, but one can deadlock with nested locks of the same names. A wait
// logs the warning "waiting" after 30 s, with the holder and the outer locks.
//
// # Slow requests
//
// [Lock.Label] names a request, so that a waiter's [BusyError] leads to the very request that is in its way. A holder that
// has kept others waiting for 10 s logs the warning "blocking", with its label and its call site. [Config.OnLock] connects all
// waits and holds to traces and metrics.
package holdfast
