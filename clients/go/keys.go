package holdfast

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// The number of keys in a page follows their size.
	firstPageKeys = 4
	maxPageKeys   = 10000
	pageBytes     = 2 << 20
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

// Put writes a key. A write is never repeated: after [ErrOutcomeUnknown] or the end of ctx, it may still take effect.
func (c *Client) Put(ctx context.Context, key, value string) error {
	return c.put(ctx, c.call, key, value)
}

// Delete deletes a key, and reports whether it existed. It fails like [Client.Put].
func (c *Client) Delete(ctx context.Context, key string) (existed bool, err error) {
	return c.delete(ctx, c.call, key)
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
			return found, err
		}
	}
	return nil, errCompacted
}

func (c *Client) call(ctx context.Context, call rpc.Call) ([]byte, error) {
	response, _, err := c.cluster.Call(ctx, call)
	return response, fromCall(err)
}

func get(ctx context.Context, via caller, key string) (string, bool, error) {
	response, err := via(ctx, rpc.Call{Method: wire.TxnMethod, Request: wire.EncodeGet(key), ReadOnly: true})
	if err != nil {
		return "", false, err
	}
	return wire.DecodeGet(response)
}

func (c *Client) put(ctx context.Context, via caller, key, value string) error {
	_, err := c.published.overwrite(ctx, []string{key}, func() (bool, error) {
		_, err := via(ctx, rpc.Call{Method: wire.PutMethod, Request: wire.EncodePut(key, value)})
		return err == nil, err
	})
	return err
}

func (c *Client) delete(ctx context.Context, via caller, key string) (existed bool, err error) {
	_, err = c.published.overwrite(ctx, []string{key}, func() (bool, error) {
		response, err := via(ctx, rpc.Call{Method: wire.DeleteMethod, Request: wire.EncodeDelete(key)})
		if err == nil {
			existed, err = wire.DecodeDelete(response)
		}
		return err == nil, err
	})
	return existed, err
}

func (c *Client) transact(ctx context.Context, via caller, txn Txn) (bool, error) {
	return c.published.overwrite(ctx, slices.AppendSeq(slices.Clone(txn.Delete), maps.Keys(txn.Put)), func() (bool, error) {
		request := wire.EncodeTxn(txn.Expect, txn.Absent, txn.Put, txn.Delete)
		response, err := via(ctx, rpc.Call{Method: wire.TxnMethod, Request: request})
		if err != nil {
			return false, err
		}
		return wire.DecodeTxn(response)
	})
}

// list reads all pages at one revision, or fails with errCompacted.
func (c *Client) list(ctx context.Context, prefix string) (found map[string]string, revision int64, err error) {
	found = map[string]string{}
	start, end := wire.Span(prefix)
	_, generation := c.cluster.Home()
	for limit := firstPageKeys; ; {
		page, err := c.page(ctx, wire.EncodeRange(start, end, limit, revision))
		var failure *rpc.Error
		switch _, present := c.cluster.Home(); {
		case errors.As(err, &failure) && failure.Compacted(), present != generation:
			return nil, 0, errCompacted
		case failure != nil && failure.TooLarge() && limit > 1:
			limit /= 2
			continue
		case err != nil:
			return nil, 0, err
		}
		size := 0
		for _, pair := range page.Pairs {
			found[pair.Key], start, size = pair.Value, pair.Key, size+len(pair.Key)+len(pair.Value)
		}
		if revision = cmp.Or(revision, page.Revision); !page.More || size == 0 {
			return found, revision, nil
		}
		start, limit = start+"\x00", min(8*limit, pageBytes/(size/len(page.Pairs)+1)+1, maxPageKeys)
	}
}

func (c *Client) page(ctx context.Context, request []byte) (wire.Page, error) {
	response, err := c.call(ctx, rpc.Call{Method: wire.RangeMethod, Request: request, ReadOnly: true})
	if err != nil {
		return wire.Page{}, err
	}
	return wire.DecodeRange(response)
}
