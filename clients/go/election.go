package holdfast

import (
	"context"
	"iter"

	"holdfast.invalid/holdfast/internal/wire"
)

// An Election describes a candidacy. The leader is the holder of the lock of the same name.
type Election struct {
	lock Lock
}

// Election describes a candidacy with the value that observers see while it leads, such as an address.
func (c *Client) Election(name, value string) Election {
	lock := c.describe(wire.Want{Name: name, Weight: 1, Limit: 1, Value: value})
	lock.yields = true
	return Election{lock}
}

// Label returns a candidacy with a label, like [Lock.Label].
func (e Election) Label(label string) Election {
	return Election{e.lock.Label(label)}
}

// Lead campaigns, and runs work in each term. The token of the [Held] is the term.
//
// If the leadership is lost, or another client asks for it, the context of work ends with [ErrLost] or [ErrAsked] as
// its cause. When work has returned, Lead discards its result and campaigns again, behind the other candidates. It also
// does so, after a second, if work returns an error that matches [ErrUnavailable].
//
// If work returns for any other reason, Lead resigns and returns its result. Lead also returns when ctx ends, when
// the client is closed, and when the cluster refuses the candidacy. It outlasts outages and alarms.
func (e Election) Lead(ctx context.Context, work Work) error {
	return e.lock.repeat(ctx, work)
}

// A Leader is the state of an election.
type Leader struct {
	// Term is the leader's fencing token, or 0 if there is no leader.
	Term int64
	// Value is what the leader has proclaimed.
	Value string
	// Owner is the leader's [Config.Owner], if it is known.
	Owner string
}

// Observe yields the leader of an election, and then each change, across failures of members. An error is the last
// item: that of ctx, [ErrClosed], or a refusal.
//
//	for leader, err := range hf.Observe(ctx, "scheduler") {
func (c *Client) Observe(ctx context.Context, name string) iter.Seq2[Leader, error] {
	return func(yield func(Leader, error) bool) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		var revision int64
		last, known, wanted := Leader{Term: -1}, 0, true
		receive := func(message []byte) bool {
			observed, isState, err := wire.DecodeObserve(message)
			if err != nil || !isState {
				return err == nil
			}
			if revision = observed.Revision; observed.Term != last.Term || observed.Value != last.Value {
				last = Leader{Term: observed.Term, Value: observed.Value, Owner: observed.Owner}
				if wanted = yield(last, nil); !wanted {
					cancel()
				}
			}
			return wanted
		}
		err := c.follow(ctx, func(ctx context.Context, generation int) error {
			if generation != known {
				revision, known = 0, generation
			}
			return c.cluster.Stream(ctx, generation, wire.ObserveMethod, wire.EncodeObserve(name, revision), receive)
		})
		if wanted {
			yield(Leader{}, err)
		}
	}
}
