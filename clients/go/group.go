package holdfast

import (
	"context"
	"iter"
	"slices"

	"holdfast.invalid/holdfast/internal/wire"
)

const maxMemberBytes = 1024

// The locks that the members of a group, and the workers of its shards, hold together.
const (
	membersSuffix = "/members"
	workersSuffix = "/workers"
)

// A Group describes the membership of this process in a group. Members in other languages can be in the same one.
// A group has at most 1,000 members.
type Group struct {
	client              *Client
	name, member, label string
}

// Group describes a membership under an id of 1 to 1,024 bytes. The group uses
// the locks NAME/members, NAME/workers and NAME/shard-N.
func (c *Client) Group(name, member string) Group {
	return Group{client: c, name: name, member: member}
}

// Label labels the membership and the lock of each shard, like [Lock.Label].
func (g Group) Label(label string) Group {
	g.label = label
	return g
}

// entry describes the hold with which this process appears in the group.
func (g Group) entry(suffix string) Lock {
	lock := g.client.describe(wire.Want{Name: g.name + suffix, Weight: 1, Limit: wire.ReadLimit, Value: g.member})
	lock.label, lock.unwatched = g.label, true
	if g.name == "" || g.member == "" || len(g.member) > maxMemberBytes {
		lock.err = invalid("a group needs a name, and a member id of 1 to %d bytes", maxMemberBytes)
	}
	return lock
}

// Join is a member for as long as the loop runs, and joins again after a loss. It yields the sorted ids of all
// members, and then each change. An error is the last item: that of ctx, [ErrClosed], or a refusal.
// It gets no shards, and does not yield the workers of [Group.Shards]. [Client.Members] has those too.
//
//	for members, err := range hf.Group("crawlers", host).Join(ctx) {
func (g Group) Join(ctx context.Context) iter.Seq2[[]string, error] {
	return func(yield func([]string, error) bool) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		var last []string
		wanted := true
		err := g.entry(membersSuffix).repeat(ctx, func(ctx context.Context, _ *Held) error {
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
	c, request := g.client, wire.EncodeWatchOfHolders(g.name+membersSuffix)
	return c.follow(ctx, func(ctx context.Context, generation int) error {
		var holders wire.Holders
		return c.cluster.Stream(ctx, generation, wire.WatchMethod, request, func(message []byte) bool {
			hasNews, err := holders.Update(message)
			return err == nil && (!hasNews || changed(holders.Values))
		})
	})
}
