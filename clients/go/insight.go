package holdfast

import (
	"context"
	"errors"

	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

// A Status is the state of a client's session.
type Status struct {
	// Connected means that a member has confirmed the session in time, so that locks can be held.
	Connected bool
	// Endpoint is the one that is used or tried.
	Endpoint string
	// Cluster is the id and the incarnation of the client's cluster.
	Cluster string
	// Err is why the client is not connected.
	Err error
}

// Status returns at once, for a readiness probe. A client that has no session begins to open one.
func (c *Client) Status() Status {
	s := c.session
	s.keep()
	s.mu.Lock()
	defer s.mu.Unlock()
	status := Status{Connected: !s.closed && s.machine.Lease() != 0, Endpoint: s.endpoint}
	if status.Cluster, _ = c.cluster.Home(); s.closed {
		status.Err = ErrClosed
	} else if !status.Connected {
		status.Err = s.describeOutage()
	}
	return status
}

// A Contender is a holder or a waiter.
type Contender struct {
	// Value is empty if it has more than 1,024 bytes.
	Owner, Value  string
	Token         int64
	Weight, Limit uint32
	// Label and Kind are those of its request.
	Label string
	Kind  Kind
}

// A Queue has the first 1,000 queue entries of a lock, in order.
type Queue struct {
	Holders, Waiters []Contender
	// Holding and Waiting count all of them.
	Holding, Waiting int
}

// Queue returns who holds a lock, a semaphore or an election, and who waits.
func (c *Client) Queue(ctx context.Context, name string) (Queue, error) {
	lock, err := c.readLock(ctx, name)
	convert := func(places []wire.Place) (contenders []Contender) {
		for _, place := range places {
			contenders = append(contenders, Contender{
				Owner: place.Owner, Value: place.Value, Token: place.Token, Weight: place.Weight, Limit: place.Limit,
				Label: place.Label, Kind: kinds[place.Kind],
			})
		}
		return contenders
	}
	return Queue{convert(lock.Holders), convert(lock.Waiters), lock.Holding, lock.Waiting}, err
}

// Members returns the sorted ids of a group's members and of the workers of its shards, without joining it.
func (c *Client) Members(ctx context.Context, group string) ([]string, error) {
	members, err := c.readLock(ctx, group+membersSuffix)
	if err != nil {
		return nil, err
	}
	workers, err := c.readLock(ctx, group+workersSuffix)
	// The user of a group without shards needs no right to this lock.
	if err != nil && !errors.Is(err, ErrDenied) {
		return nil, err
	}
	var holders wire.Holders
	holders.Add(append(members.Holders, workers.Holders...))
	return holders.Values, nil
}

func (c *Client) readLock(ctx context.Context, name string) (wire.Lock, error) {
	response, err := c.call(ctx, rpc.Call{Method: wire.GetLockMethod, Request: wire.EncodeWatch(name), IsIdempotent: true})
	if err != nil {
		return wire.Lock{}, err
	}
	lock, _, err := wire.DecodeLock(response)
	return lock, err
}
