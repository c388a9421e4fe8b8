package holdfast

// The members assign the shards of a group to its workers. Each shard is a lock, so it never has two owners.

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

// maxShards leaves one of a session's 10,000 places for the membership.
const maxShards = 9999

var (
	errHung        = errors.New("the work of a shard outlasts its lock: leaving the group until it returns")
	errLacksShards = fmt.Errorf("%w: shards need members of 0.10.0 or later", ErrUnsupported)
)

// Shards makes this process a worker of the group, and shares the shards 0 to count - 1 with its other workers, which must
// use the same count. Their numbers of shards differ by at most one, and few shards move when a worker comes or goes.
//
// For each shard of this worker, work runs in a goroutine of its own, under that shard's lock. Its context ends when
// the shard moves, and the new owner starts when it has returned. After a loss, it runs again once the lock is back.
// In both cases its result is discarded. If it returns nil by itself, or an error that matches [ErrUnavailable], it runs
// again after a second.
//
// Shards returns, after all work has, when ctx ends, when work fails, when the client is closed, or after a refusal.
// It returns [ErrInvalid] if an older worker has another count, and [ErrUnsupported] if the members are older than 0.10.0.
func (g Group) Shards(ctx context.Context, count int, work func(ctx context.Context, shard int, h *Held) error) error {
	if count < 1 || count > maxShards {
		return invalid("there are %d shards, but there must be 1 to %d", count, maxShards)
	}
	for {
		if err := g.share(ctx, count, work); err != errHung {
			return err
		}
	}
}

// share is one membership of Shards. Work that outlasts its lock ends it, so that other workers take the shards.
func (g Group) share(ctx context.Context, count int, work func(ctx context.Context, shard int, h *Held) error) error {
	var running sync.WaitGroup
	defer running.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	failed := make(chan error, 1)
	fail := func(err error) {
		offer(failed, err)
		stop()
	}
	start := func(shard int) context.CancelFunc {
		ctx, cancel := context.WithCancel(ctx)
		running.Add(1)
		go func() {
			defer running.Done()
			own := func(ctx context.Context, h *Held) error { return work(ctx, shard, h) }
			if err := g.runShard(ctx, shard, own, fail); ctx.Err() == nil {
				fail(err)
			}
		}()
		return cancel
	}
	owned := map[int]context.CancelFunc{}
	assign := func(shards []int) {
		former := owned
		owned = make(map[int]context.CancelFunc, len(shards))
		for _, shard := range shards {
			if former[shard] != nil {
				owned[shard] = former[shard]
				delete(former, shard)
			} else if owned[shard] == nil {
				owned[shard] = start(shard)
			}
		}
		for _, cancel := range former {
			cancel()
		}
	}
	// The weight of a worker announces its count.
	worker := g.entry(workersSuffix).Weight(count + 1)
	fail(worker.repeat(ctx, func(ctx context.Context, _ *Held) error { return g.followShards(ctx, count, assign) }))
	return <-failed
}

// runShard repeats work until ctx ends or it fails. It passes errHung to fail while the work still runs.
func (g Group) runShard(ctx context.Context, shard int, work Work, fail func(error)) error {
	s := g.client.session
	watched := func(working context.Context, h *Held) error {
		returned := make(chan struct{})
		defer close(returned)
		h.OnLost(func(error) {
			select {
			case <-returned:
			case <-ctx.Done():
			case <-time.After(max(s.grace(), time.Second)):
				s.events.report(slog.LevelError, "hung", errHung.Error(), "lock", h.name())
				fail(errHung)
			}
		})
		return work(working, h)
	}
	lock := g.client.Lock(g.name + "/shard-" + strconv.Itoa(shard)).Label(g.label)
	for {
		if err := lock.repeat(ctx, watched); err != nil {
			return err
		}
		if err := rpc.Pause(ctx, restartPause); err != nil {
			return err
		}
	}
}

// followShards passes all shards of this worker to assign, now and after each change, until ctx ends.
func (g Group) followShards(ctx context.Context, count int, assign func(shards []int)) error {
	c, request := g.client, wire.EncodeFollowShards(g.name, g.member, count)
	// Each refusal by an older member leads to the next address, or behind a proxy to a new connection.
	refusals := 0
	return c.follow(ctx, func(ctx context.Context, generation int) error {
		var update wire.Assignment
		err := c.cluster.Stream(ctx, generation, wire.FollowMethod, request, func(message []byte) bool {
			refusals = 0
			shards, isComplete, err := update.Add(message, count)
			if isComplete {
				assign(shards)
			}
			return err == nil
		})
		if failure := new(rpc.Error); errors.As(err, &failure) && failure.LacksFollow() {
			if refusals++; refusals >= max(c.cluster.AddressCount(), protocol.MaxProxyAttempts) {
				return errLacksShards
			}
		}
		return err
	})
}
