package holdfast

import (
	"context"
	"errors"
	"iter"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/sorted"
	"holdfast.invalid/holdfast/internal/wire"
)

// staleAfter is longer than it takes to replace a silent member.
const staleAfter = 7 * time.Second

// troubleInterval is how often a failure that lasts is logged.
const troubleInterval = time.Minute

// An Update is one state of the keys with a prefix.
type Update struct {
	// Values has all keys. The watch changes this map when the loop continues, so clone it to keep it, and do not
	// modify it. Other goroutines need [Client.View].
	Values map[string]string
	// Changes has the keys that were written since the previous update.
	Changes []Change
	// Revision is that at which the cluster had this state.
	Revision int64
	// Stale means that no member has confirmed the state for seven seconds. Another update follows when one does.
	Stale bool
}

// A Change is the write or the deletion of a key.
type Change struct {
	Key, Value string
	Deleted    bool
}

// news is a listing at a revision, some events, or only a sign of life.
type news struct {
	listing  []sorted.Pair
	revision int64
	events   []wire.Pair
}

// Watch yields the keys with this prefix, now and after each transaction that changes them. It continues through
// outages, compactions and restores. An error is the last item: that of ctx, [ErrClosed], or a refusal.
//
// The changes for a slow loop wait in the cluster. If they are compacted there, one update has all differences.
//
//	for update, err := range hf.Watch(ctx, "config/") {
func (c *Client) Watch(ctx context.Context, prefix string) iter.Seq2[Update, error] {
	return func(yield func(Update, error) bool) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		follower, failed := follower{client: c, prefix: prefix, news: make(chan news)}, make(chan error, 1)
		go func() { failed <- c.follow(ctx, follower.follow) }()
		for last, wanted := (Update{}), true; wanted; {
			var stale <-chan time.Time
			if last.Values != nil && !last.Stale {
				stale = time.After(staleAfter)
			}
			select {
			case next := <-follower.news:
				wanted = last.apply(next, yield)
			case <-stale:
				follower.reportStale()
				last.Changes, last.Stale = nil, true
				wanted = yield(last, nil)
			case err := <-failed:
				yield(Update{}, err)
				return
			}
		}
	}
}

// apply yields the states that follow from next, and reports whether the loop continues.
func (u *Update) apply(next news, yield func(Update, error) bool) bool {
	wasStale := u.Stale
	u.Changes, u.Stale = nil, false
	if next.listing != nil {
		values := toMap(next.listing)
		*u = Update{Values: values, Changes: differences(u.Values, values), Revision: next.revision}
		return yield(*u, nil)
	}
	for i, pair := range next.events {
		if u.Values[pair.Key] = pair.Value; pair.Deleted {
			delete(u.Values, pair.Key)
		}
		u.Changes, u.Revision = append(u.Changes, Change{pair.Key, pair.Value, pair.Deleted}), pair.Revision
		if i+1 == len(next.events) || next.events[i+1].Revision != pair.Revision {
			if !yield(*u, nil) {
				return false
			}
			u.Changes = nil
		}
	}
	return len(next.events) > 0 || !wasStale || yield(*u, nil)
}

func differences(before, after map[string]string) (changes []Change) {
	for key := range before {
		if _, stays := after[key]; !stays {
			changes = append(changes, Change{Key: key, Deleted: true})
		}
	}
	for key, value := range after {
		if old, existed := before[key]; !existed || old != value {
			changes = append(changes, Change{Key: key, Value: value})
		}
	}
	slices.SortFunc(changes, func(a, b Change) int { return strings.Compare(a.Key, b.Key) })
	return changes
}

// A follower reads a listing, and then the changes after it.
type follower struct {
	client *Client
	prefix string
	news   chan news
	// Without a revision, a listing is due.
	revision   int64
	generation int
	// Reading before every stream could hit the same silent member of a balancer each time.
	hasRead   bool
	hasListed bool
	// needsListing is set while its view is stale, because a stream does not say where its backlog ends.
	needsListing atomic.Bool
	// trouble is why the keys could last not be read.
	trouble    error
	reportedAt time.Time
}

func (f *follower) follow(ctx context.Context, generation int) error {
	start, end := wire.Span(f.prefix)
	if generation != f.generation {
		f.revision = 0
	}
	if f.revision != 0 && !f.hasRead {
		// This renews an expired login, and shows that the member is up to date.
		page, err := f.client.page(ctx, wire.EncodeRange(start, end, 0, 0))
		if err != nil {
			return needing(err, "read on the prefix", f.prefix)
		}
		if page.Revision < f.revision {
			f.revision = 0
		}
	}
	if f.revision == 0 {
		listing, revision, err := f.client.list(ctx, f.prefix)
		var failure *rpc.Error
		if errors.Is(err, ErrUnavailable) || errors.As(err, &failure) && failure.Code == rpc.DataLoss {
			f.reportTrouble(err)
		}
		if err == errCompacted {
			return nil
		} else if err != nil || !f.send(ctx, news{listing: listing, revision: revision}) {
			return err
		}
		f.revision, f.generation, f.hasListed = revision, generation, true
	}
	f.hasRead = true
	request := wire.EncodeWatchKeys(start, end, f.revision+1)
	err := f.client.cluster.Stream(ctx, generation, wire.WatchKeysMethod, request, func(message []byte) bool {
		f.hasRead = false
		if f.needsListing.Load() {
			f.revision = 0
			return false
		}
		events, err := wire.DecodeEvents(message)
		if err != nil || events.Compacted {
			f.revision = 0
		} else if len(events.Pairs) > 0 {
			f.revision = events.Pairs[len(events.Pairs)-1].Revision
		}
		return err == nil && !events.Cancelled && f.send(ctx, news{events: events.Pairs})
	})
	if failure := new(rpc.Error); errors.As(err, &failure) && failure.TooLarge() {
		f.revision, err = 0, nil
	}
	return err
}

func (f *follower) reportTrouble(err error) {
	f.trouble = err
	if time.Since(f.reportedAt) >= troubleInterval {
		f.reportedAt = time.Now()
		f.client.session.events.warn("cannot_watch", "cannot read a prefix (retrying)", "prefix", f.prefix, "error", err)
	}
}

func (f *follower) reportStale() {
	f.client.session.events.warn("stale", "watched keys may be out of date", "prefix", f.prefix)
}

func (f *follower) send(ctx context.Context, next news) bool {
	select {
	case f.news <- next:
		return true
	case <-ctx.Done():
		return false
	}
}
