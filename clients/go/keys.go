package holdfast

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/sorted"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// The number of keys in a page follows their size and the speed of the link. Below minPageBytes, the time of a page
	// is mostly latency, which a smaller one would not cure.
	maxPageKeys                = 10000
	minPageBytes, maxPageBytes = 32 << 10, 2 << 20
	// pageTime is half of the time after which a read may be sent again.
	pageTime = time.Second
	// A page has at most so many times the keys of the previous one: at first, and after a failure.
	firstGrowth, cautiousGrowth = 8, 2
	// The first page has one key. If that is small, the second has so many, to end most listings.
	secondPageKeys = 128
	// An error names at most so many keys.
	maxNamedKeys = 8
	// maxListings is how often a listing starts again after a compaction.
	maxListings = 8
)

var errCompacted = fmt.Errorf("%w: the history is compacted faster than the keys can be listed", ErrUnavailable)

// A Txn has writes that take effect together, and only if all its conditions are met.
type Txn struct {
	// Expect has the values that keys must have, and Absent the keys that must not exist.
	Expect map[string]string
	Absent []string

	Put    map[string]string
	Delete []string
}

// A caller makes one call, with or without fences.
type caller func(context.Context, rpc.Call) ([]byte, error)

// Get reads a key.
func (c *Client) Get(ctx context.Context, key string) (value string, found bool, err error) {
	return get(ctx, c.call, key)
}

// Put writes a key. If a member fails, it is repeated at another, and takes effect once. That needs cluster version 7.
// After [ErrOutcomeUnknown] or the end of ctx, it may still take effect.
func (c *Client) Put(ctx context.Context, key, value string) error {
	return c.put(ctx, c.call, key, value)
}

// Delete deletes a key, and reports whether it existed. It fails like [Client.Put].
func (c *Client) Delete(ctx context.Context, key string) (existed bool, err error) {
	return c.delete(ctx, c.call, key)
}

// DeletePrefix deletes all keys with this prefix, which must not be empty. It fails with [ErrRefused] if they include
// a lock or a record of a [Once], with [ErrUnsupported] if the cluster version is below 6, and like [Client.Put].
func (c *Client) DeletePrefix(ctx context.Context, prefix string) (deleted int, err error) {
	deleted, err = c.deletePrefix(ctx, wire.GuardedDeleteMethod, prefix)
	var failure *rpc.Error
	if errors.Is(err, ErrUnsupported) || errors.As(err, &failure) && failure.Code == rpc.FailedPrecondition {
		err = fmt.Errorf("%w; ForceDeletePrefix deletes without that check", err)
	}
	return deleted, err
}

// ForceDeletePrefix is [Client.DeletePrefix] without its check. Locks with this prefix are lost, and such jobs can run
// again.
func (c *Client) ForceDeletePrefix(ctx context.Context, prefix string) (deleted int, err error) {
	return c.deletePrefix(ctx, wire.DeleteMethod, prefix)
}

func (c *Client) deletePrefix(ctx context.Context, method, prefix string) (deleted int, err error) {
	if prefix == "" {
		return 0, invalid("the prefix must not be empty")
	}
	call := rpc.Call{Method: method, Request: wire.EncodeDeletePrefix(prefix)}
	deleted, err = c.deleteRange(ctx, c.call, call, c.published.keysUnder(prefix))
	return deleted, needing(err, "write on the prefix", prefix)
}

// CompareAndSwap writes a key if it has the expected value. [Client.Transact] can expect that it does not exist.
func (c *Client) CompareAndSwap(ctx context.Context, key, expected, value string) (swapped bool, err error) {
	return c.Transact(ctx, Txn{Expect: map[string]string{key: expected}, Put: map[string]string{key: value}})
}

// Transact reports whether the conditions were met and the writes made. It fails like [Client.Put].
func (c *Client) Transact(ctx context.Context, txn Txn) (applied bool, err error) {
	return c.transact(ctx, c.call, txn)
}

// List returns all keys with this prefix, with their values at one revision.
func (c *Client) List(ctx context.Context, prefix string) (map[string]string, error) {
	for range maxListings {
		if found, _, err := c.list(ctx, prefix); err != errCompacted {
			return toMap(found), err
		}
	}
	return nil, errCompacted
}

func (c *Client) call(ctx context.Context, call rpc.Call) ([]byte, error) {
	response, _, err := c.cluster.Call(ctx, call)
	return response, fromCall(err)
}

// needing adds the right that a call needs to its ErrDenied.
func needing(err error, right string, names ...string) error {
	if !errors.Is(err, ErrDenied) {
		return err
	}
	names = slices.Compact(slices.Sorted(slices.Values(names)))
	rest := ""
	if len(names) > maxNamedKeys {
		names, rest = names[:maxNamedKeys], " and others"
	}
	for i, name := range names {
		names[i] = strconv.Quote(name)
	}
	return fmt.Errorf("%w: the user needs %s %s%s", err, right, strings.Join(names, ", "), rest)
}

func get(ctx context.Context, via caller, key string) (string, bool, error) {
	response, err := via(ctx, rpc.Call{Method: wire.TxnMethod, Request: wire.EncodeGet(key), IsIdempotent: true})
	if err != nil {
		return "", false, needing(err, "read on the key", key)
	}
	return wire.DecodeGet(response)
}

func (c *Client) put(ctx context.Context, via caller, key, value string) error {
	_, err := c.published.overwrite(ctx, []string{key}, func() (bool, error) {
		_, err := via(ctx, rpc.Call{Method: wire.PutMethod, Request: wire.EncodePut(key, value)})
		return err == nil, err
	})
	return needing(err, "write on the key", key)
}

func (c *Client) delete(ctx context.Context, via caller, key string) (existed bool, err error) {
	deleted, err := c.deleteRange(ctx, via, rpc.Call{Method: wire.DeleteMethod, Request: wire.EncodeDelete(key)}, []string{key})
	return deleted > 0, needing(err, "write on the key", key)
}

// deleteRange ends the publications of these keys.
func (c *Client) deleteRange(ctx context.Context, via caller, call rpc.Call, keys []string) (deleted int, err error) {
	_, err = c.published.overwrite(ctx, keys, func() (bool, error) {
		response, err := via(ctx, call)
		if err == nil {
			deleted, err = wire.DecodeDelete(response)
		}
		return err == nil, err
	})
	return deleted, err
}

func (c *Client) transact(ctx context.Context, via caller, txn Txn) (bool, error) {
	written := slices.AppendSeq(slices.Clone(txn.Delete), maps.Keys(txn.Put))
	return c.published.overwrite(ctx, written, func() (bool, error) {
		request := wire.EncodeTxn(txn.Expect, txn.Absent, txn.Put, txn.Delete)
		response, err := via(ctx, rpc.Call{Method: wire.TxnMethod, Request: request, IsIdempotent: len(written) == 0})
		if err != nil {
			touched := slices.AppendSeq(slices.Concat(written, txn.Absent), maps.Keys(txn.Expect))
			return false, needing(err, "readwrite on the keys", touched...)
		}
		return wire.DecodeTxn(response)
	})
}

// toMap returns nil only for nil.
func toMap(pairs []sorted.Pair) map[string]string {
	if pairs == nil {
		return nil
	}
	values := make(map[string]string, len(pairs))
	for _, pair := range pairs {
		values[pair.Key] = pair.Value
	}
	return values
}

// list reads all pages at one revision, in the order of the keys, or fails with errCompacted.
func (c *Client) list(ctx context.Context, prefix string) (found []sorted.Pair, revision int64, err error) {
	found = []sorted.Pair{}
	start, end := wire.Span(prefix)
	_, generation := c.cluster.Home()
	for limit, growth := 1, secondPageKeys; ; {
		began := time.Now()
		page, err := c.page(ctx, wire.EncodeRange(start, end, limit, revision))
		var failure *rpc.Error
		switch _, present := c.cluster.Home(); {
		case errors.As(err, &failure) && failure.Compacted(), present != generation:
			return nil, 0, errCompacted
		case failure != nil && (failure.TooLarge() || failure.Transient()) && limit > 1:
			// Only the failure of a single key shows that the size was not the cause.
			limit, growth = 1, cautiousGrowth
			continue
		case err != nil:
			return nil, 0, needing(err, "read on the prefix", prefix)
		}
		size := 0
		for _, pair := range page.Pairs {
			start, size = pair.Key, size+len(pair.Key)+len(pair.Value)
		}
		found = append(found, page.Pairs...)
		if revision = cmp.Or(revision, page.Revision); !page.More || size == 0 {
			return found, revision, nil
		}
		start, limit = start+"\x00", min(growth*limit, fittingKeys(limit, size, time.Since(began)))
		growth = min(growth, firstGrowth)
	}
}

// fittingKeys returns how many keys fit into a page, judging by the previous one.
func fittingKeys(keys, sizeBytes int, took time.Duration) int {
	inTime := float64(sizeBytes) * pageTime.Seconds() / took.Seconds()
	room := min(max(inTime, minPageBytes), maxPageBytes)
	return int(min(max(float64(keys)*room/float64(sizeBytes), 1), maxPageKeys))
}

func (c *Client) page(ctx context.Context, request []byte) (wire.Page, error) {
	response, err := c.call(ctx, rpc.Call{Method: wire.RangeMethod, Request: request, IsIdempotent: true})
	if err != nil {
		return wire.Page{}, err
	}
	return wire.DecodeRange(response)
}
