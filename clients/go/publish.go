package holdfast

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

// republishPause is how often the client looks for keys that its present session does not have yet.
const republishPause = 250 * time.Millisecond

// publications has the keys that live as long as the client.
type publications struct {
	// turn is full while such a key is written.
	turn        chan struct{}
	republisher sync.Once

	mu    sync.Mutex
	byKey map[string]publication
}

type publication struct {
	value string
	lease int64
}

// Publish writes a key that lives as long as this client, such as the address of a service. The key ends with the
// session, and is written again in the next. Deleting or overwriting it through this client ends that.
func (c *Client) Publish(ctx context.Context, key, value string) error {
	c.session.keep()
	c.published.republisher.Do(func() { go c.republish() })
	return c.published.inTurn(ctx, func() error {
		lease, err := c.lease(ctx, c.config.Timeout)
		if err != nil {
			return err
		}
		call := rpc.Call{Method: wire.PutMethod, Request: wire.EncodeLeasedPut(key, value, lease)}
		return c.publish(ctx, call, key, publication{value, lease})
	})
}

func (c *Client) lease(ctx context.Context, limit time.Duration) (lease int64, err error) {
	err = c.session.await(ctx, limit, func() bool { lease = c.session.machine.Lease(); return lease != 0 })
	return lease, err
}

func (c *Client) publish(ctx context.Context, call rpc.Call, key string, written publication) error {
	if _, err := c.call(ctx, call); err != nil {
		return err
	}
	c.published.mu.Lock()
	defer c.published.mu.Unlock()
	c.published.byKey[key] = written
	return nil
}

func (c *Client) republish() {
	ctx, reported := c.closing, ""
	for ticks := time.Tick(republishPause); ; {
		select {
		case <-ctx.Done():
			return
		case <-ticks:
		}
		lease, err := c.lease(ctx, forever)
		if err != nil {
			return
		}
		err = c.published.inTurn(ctx, func() (failed error) {
			// Only the holder of the turn changes the map.
			for key, old := range c.published.byKey {
				if old.lease != lease && !errors.Is(failed, ErrUnavailable) {
					// With its condition, an attempt that takes effect late overwrites no newer value.
					call := rpc.Call{Method: wire.TxnMethod, Request: wire.EncodeRepublish(key, old.value, lease)}
					if err := c.publish(ctx, call, key, publication{old.value, lease}); err != nil {
						failed = err
					}
				}
			}
			return failed
		})
		if err != nil && ctx.Err() == nil && !errors.Is(err, ErrUnavailable) && err.Error() != reported {
			reported = err.Error()
			c.session.events.warn("unpublished", "cannot publish a key again", "error", err)
		}
	}
}

// overwrite runs a write, which ends the publication of its keys if it is applied or in doubt.
func (p *publications) overwrite(ctx context.Context, keys []string, write func() (bool, error)) (applied bool, err error) {
	p.mu.Lock()
	touches := slices.ContainsFunc(keys, func(key string) bool { return p.byKey[key].lease != 0 })
	p.mu.Unlock()
	if !touches {
		return write()
	}
	err = p.inTurn(ctx, func() error {
		if applied, err = write(); applied || errors.Is(err, ErrOutcomeUnknown) || ctx.Err() != nil {
			p.mu.Lock()
			defer p.mu.Unlock()
			maps.DeleteFunc(p.byKey, func(key string, _ publication) bool { return slices.Contains(keys, key) })
		}
		return err
	})
	return applied, err
}

func (p *publications) inTurn(ctx context.Context, write func() error) error {
	select {
	case p.turn <- struct{}{}:
		defer func() { <-p.turn }()
		return write()
	case <-ctx.Done():
		return ctx.Err()
	}
}
