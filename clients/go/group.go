package holdfast

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"iter"
	"log/slog"
	"math"
	"slices"
	"strconv"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

const (
	maxMemberBytes = 1024
	// maxShards leaves one of a session's 10,000 places for the membership.
	maxShards = 9999
)

var errHung = errors.New("the work of a shard outlasts its lock: leaving the group until it returns")

// A Group describes the membership of this process in a group. Members in other languages can be in the same one.
// A group has at most 1,000 members.
type Group struct {
	name, member string
	membership   Lock
}

// Group describes a membership under an id of 1 to 1,024 bytes. An id that survives restarts keeps its shards.
// The group uses the locks NAME/members and NAME/shard-N.
func (c *Client) Group(name, member string) Group {
	membership := c.describe(wire.Want{Name: name + "/members", Weight: 1, Limit: wire.ReadLimit, Value: member})
	membership.unwatched = true
	if name == "" || member == "" || len(member) > maxMemberBytes {
		membership.err = invalid("a group needs a name, and a member id of 1 to %d bytes", maxMemberBytes)
	}
	return Group{name, member, membership}
}

// Join is a member for as long as the loop runs, and joins again after a loss. It yields the sorted ids of all
// members, and then each change. An error is the last item: that of ctx, [ErrClosed], or a refusal.
// A member is given shards, so use [Client.Members] to look at a group that has them.
//
//	for members, err := range hf.Group("crawlers", host).Join(ctx) {
func (g Group) Join(ctx context.Context) iter.Seq2[[]string, error] {
	return func(yield func([]string, error) bool) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		var last []string
		wanted := true
		err := g.membership.repeat(ctx, func(ctx context.Context, _ *Held) error {
			return g.watch(ctx, func(members []string) bool {
				if slices.Equal(members, last) {
					return true
				}
				last = append(last[:0], members...)
				if wanted = yield(slices.Clone(members), nil); !wanted {
					cancel()
				}
				return wanted
			})
		})
		if wanted {
			yield(nil, err)
		}
	}
}

// watch reports the members until ctx ends, which it must have when changed returns false. That must not keep its
// argument.
func (g Group) watch(ctx context.Context, changed func(members []string) bool) error {
	c, own := g.membership.client, g.membership.wants[0]
	return c.follow(ctx, func(ctx context.Context, generation int) (mismatch error) {
		var holders wire.Holders
		err := c.cluster.Stream(ctx, generation, wire.WatchMethod, wire.EncodeWatchOfHolders(own.Name), func(message []byte) bool {
			hasNews, err := holders.Update(message)
			if err != nil || !hasNews {
				return err == nil
			}
			if own.Weight > 1 {
				mismatch = g.checkCount(holders.ByKey)
			}
			return mismatch == nil && changed(holders.Values)
		})
		return cmp.Or(mismatch, err)
	})
}

// checkCount fails if the oldest member with shards has another number of them.
func (g Group) checkCount(holders map[string]wire.Place) error {
	own := g.membership.wants[0]
	senior := wire.Place{Token: math.MaxInt64, Weight: own.Weight}
	for _, place := range holders {
		if place.Weight > 1 && place.Token < senior.Token {
			senior = place
		}
	}
	if senior.Weight == own.Weight {
		return nil
	}
	const text = "the member %q of the group %q has %d shards, not %d: stop all members to change that"
	return invalid(text, senior.Value, g.name, senior.Weight-1, own.Weight-1)
}

// Shards joins the group, and shares the shards 0 to count - 1 with its other members, which must use the same count.
// When a member comes or goes, only the shards that it gains or had are moved.
//
// For each shard of this member, work runs in a goroutine of its own, under that shard's lock. Its context ends when
// the shard moves, and the new owner starts when it has returned. After a loss, it runs again once the lock is back.
// In both cases its result is discarded. If it returns nil by itself, the shard rests until it moves.
//
// Shards returns, after all work has, when ctx ends, when work fails, when the client is closed, or after a refusal.
// It returns [ErrInvalid] if an older member has another count.
func (g Group) Shards(ctx context.Context, count int, work func(ctx context.Context, shard int, h *Held) error) error {
	if count < 1 || count > maxShards {
		return invalid("there are %d shards, but there must be 1 to %d", count, maxShards)
	}
	// The weight of a membership announces its count.
	g.membership = g.membership.Weight(count + 1)
	for {
		if err := g.share(ctx, count, work); err != errHung {
			return err
		}
	}
}

// share is one membership of Shards. Work that outlasts its lock ends it, so that other members take the shards.
func (g Group) share(ctx context.Context, count int, work func(ctx context.Context, shard int, h *Held) error) error {
	c := g.membership.client
	var running sync.WaitGroup
	defer running.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	failed := make(chan error, 1)
	start := func(shard int) context.CancelFunc {
		ctx, cancel := context.WithCancel(ctx)
		running.Add(1)
		go func() {
			defer running.Done()
			lock := c.Lock(g.name + "/shard-" + strconv.Itoa(shard))
			err := lock.repeat(ctx, func(working context.Context, h *Held) error {
				returned := make(chan struct{})
				defer close(returned)
				h.OnLost(func(error) {
					select {
					case <-returned:
					case <-ctx.Done():
					case <-time.After(max(c.session.grace(), time.Second)):
						c.session.events.report(slog.LevelError, "hung", errHung.Error(), "lock", h.name())
						offer(failed, errHung)
						stop()
					}
				})
				return work(working, shard, h)
			})
			if err != nil && ctx.Err() == nil {
				offer(failed, err)
				stop()
			}
		}()
		return cancel
	}
	owned := make([]context.CancelFunc, count)
	for members, err := range g.Join(ctx) {
		if err != nil {
			offer(failed, err)
			break
		}
		for shard, cancel := range owned {
			switch mine := ownsShard(g.member, members, shard); {
			case mine && cancel == nil:
				owned[shard] = start(shard)
			case !mine && cancel != nil:
				cancel()
				owned[shard] = nil
			}
		}
	}
	return <-failed
}

// ownsShard reports whether member is the one of the sorted members with the greatest SHA-256 of its id, a zero byte and
// the shard in decimal. The search ends at the first greater hash, which takes about ln(members) of them.
func ownsShard(member string, members []string, shard int) bool {
	suffix := "\x00" + strconv.Itoa(shard)
	own := sha256.Sum256([]byte(member + suffix))
	_, isMember := slices.BinarySearch(members, member)
	return isMember && !slices.ContainsFunc(members, func(other string) bool {
		score := sha256.Sum256([]byte(other + suffix))
		return bytes.Compare(score[:], own[:]) > 0
	})
}
