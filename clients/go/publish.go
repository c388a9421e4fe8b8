package holdfast

// Published keys are kept present. A sweep reads the lease of each, in batches. A missing key is restored in two steps:
//
//  1. If it is still missing, it is written with a new, temporary lease.
//  2. If it still has that lease, it is written with the session's.
//
// Either request can take effect long after it has timed out. A late step 2 fails its condition after any other write.
// A late step 1 would undo a deletion, so if it is in doubt, its lease is revoked before the client writes a published
// key again.
//
// A publish in doubt may apply late or never. So for the rest of that session, sweeps also read
// the value, and correct it on the condition that the key was not written since.

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// With sweepPause, a client with few keys reads about as often as it renews.
	sweepPause = 3 * time.Second
	// batchPause follows each batch that wrote nothing, so the load does not grow with the number of keys.
	batchPause = 250 * time.Millisecond
	// A batch fits a member's default limits for a transaction, and a slow link.
	batchKeys, batchBytes = 100, 128 << 10
	// This is long enough for both steps. A key outlives a client that ends between them by as much.
	temporaryTTL = 10 * time.Second
)

// publications has the keys that live as long as the client.
type publications struct {
	client *Client
	// turn is full while such a key is written. Only its holder changes leaseInDoubt, byKey and its entries.
	turn         chan struct{}
	leaseInDoubt int64

	sweeper sync.Once
	// These are the refusals of the previous sweep and of this one. One that lasts is logged once.
	oldRefusals, refusals map[string]bool

	mu    sync.Mutex
	byKey map[string]*publication
}

type publication struct {
	value string
	// lease is that with which this client has last written the key.
	lease int64
	// rival is the lease of the rival that was last logged. 0 is a key without a lease.
	rival *int64
	// doubtedIn is the lease of the last session in which a Publish of the key was in doubt.
	doubtedIn int64
}

func newPublications(client *Client) *publications {
	return &publications{client: client, turn: make(chan struct{}, 1), byKey: map[string]*publication{}}
}

// Publish writes a key that lives as long as this client, such as the address of a service. It overwrites the key.
// The client restores the key whenever it is missing, but leaves the value of another writer. Deleting or overwriting
// it through this client ends that.
func (c *Client) Publish(ctx context.Context, key, value string) error {
	p := c.published
	return p.inTurn(ctx, func() error {
		lease, err := p.lease(ctx)
		if err != nil {
			return err
		}
		p.sweeper.Do(func() { go p.keepPresent(c.stopping, lease) })
		before := p.byKey[key]
		// A write in doubt counts as applied, so no sweep brings an older value back.
		own := &publication{value: value, lease: lease}
		if before != nil {
			own.doubtedIn = before.doubtedIn
		}
		p.set(key, own)
		_, err = c.call(ctx, rpc.Call{Method: wire.PutMethod, Request: wire.EncodeLeasedPut(key, value, lease)})
		if mayApply(ctx, err) {
			p.set(key, &publication{value: value, lease: lease, doubtedIn: lease})
		} else if err != nil {
			p.set(key, before)
		}
		return needing(err, "readwrite on the key", key)
	})
}

// overwrite runs a write, which ends the publication of its keys if it is applied or in doubt.
func (p *publications) overwrite(ctx context.Context, keys []string, write func() (bool, error)) (applied bool, err error) {
	p.mu.Lock()
	touches := slices.ContainsFunc(keys, func(key string) bool { return p.byKey[key] != nil })
	p.mu.Unlock()
	if !touches {
		return write()
	}
	err = p.inTurn(ctx, func() error {
		if applied, err = write(); applied || mayApply(ctx, err) {
			for _, key := range keys {
				p.set(key, nil)
			}
		}
		return err
	})
	return applied, err
}

func mayApply(ctx context.Context, err error) bool {
	return errors.Is(err, ErrOutcomeUnknown) || err != nil && ctx.Err() != nil
}

func (p *publications) set(key string, to *publication) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if to == nil {
		delete(p.byKey, key)
	} else {
		p.byKey[key] = to
	}
}

func (p *publications) keysUnder(prefix string) []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	isOther := func(key string) bool { return !strings.HasPrefix(key, prefix) }
	return slices.DeleteFunc(slices.Collect(maps.Keys(p.byKey)), isOther)
}

// inTurn runs write when no other write of a published key runs, and no restoration can take effect late.
func (p *publications) inTurn(ctx context.Context, write func() error) error {
	select {
	case p.turn <- struct{}{}:
		defer func() { <-p.turn }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if p.leaseInDoubt != 0 {
		// Repeating this is harmless.
		revoke := rpc.Call{Method: wire.LeaseRevokeMethod, Request: wire.EncodeLease(p.leaseInDoubt), IsIdempotent: true}
		if _, err := p.client.call(ctx, revoke); err != nil && !strings.HasSuffix(err.Error(), "lease not found") {
			return err
		}
		p.leaseInDoubt = 0
	}
	return write()
}

// lease returns that of the session. It opens one if necessary, also after the cluster has refused the last.
func (p *publications) lease(ctx context.Context) (lease int64, err error) {
	s := p.client.session
	s.keep()
	err = s.await(ctx, anyHandle, s.config.Timeout, func() bool { lease = s.machine.Lease(); return lease != 0 })
	return lease, err
}

// keepPresent sweeps after each pause, and at once in a new session.
func (p *publications) keepPresent(ctx context.Context, swept int64) {
	s := p.client.session
	for due := time.Now().Add(sweepPause); rpc.Pause(ctx, batchPause) == nil; {
		s.mu.Lock()
		lease := s.machine.Lease()
		s.mu.Unlock()
		if lease != 0 && lease != swept {
			swept = lease
		} else if time.Now().Before(due) {
			continue
		}
		p.oldRefusals, p.refusals = p.refusals, map[string]bool{}
		// The session logs outages. Its error joins those of all members, so it can also have a refusal.
		err := p.sweep(ctx)
		isRefused := !errors.Is(err, ErrUnavailable) || errors.Is(err, ErrDenied) || errors.Is(err, ErrUnauthenticated)
		if err != nil && ctx.Err() == nil && isRefused {
			p.report(err)
		}
		due = time.Now().Add(sweepPause)
	}
}

func (p *publications) sweep(ctx context.Context) error {
	for _, batch := range p.batches() {
		if _, err := p.lease(ctx); err != nil {
			return err
		}
		if err := p.check(ctx, batch); err != nil {
			return err
		}
	}
	return nil
}

func (p *publications) batches() (batches [][]string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	var batch []string
	total := 0
	for _, key := range slices.Sorted(maps.Keys(p.byKey)) {
		size := len(key) + len(p.byKey[key].value)
		if batch != nil && (len(batch) == batchKeys || total+size > batchBytes) {
			batches = append(batches, batch)
			batch, total = nil, 0
		}
		batch = append(batch, key)
		total += size
	}
	if batch != nil {
		batches = append(batches, batch)
	}
	return batches
}

// check halves a batch that is refused, so that one key cannot keep the others away.
func (p *publications) check(ctx context.Context, keys []string) error {
	wrote, err := p.reconcile(ctx, keys)
	switch {
	case err == nil && wrote:
		return nil
	case err == nil:
	case errors.Is(err, ErrUnavailable), errors.Is(err, ErrUnauthenticated), ctx.Err() != nil:
		return err
	case len(keys) == 1:
		p.report(err, "key", keys[0])
	default:
		for half := range slices.Chunk(keys, (len(keys)+1)/2) {
			if err := p.check(ctx, half); err != nil {
				return err
			}
		}
	}
	return rpc.Pause(ctx, batchPause)
}

func (p *publications) reconcile(ctx context.Context, keys []string) (wrote bool, err error) {
	// A key with a lease in doubt would look like a rival's. The read itself delays no write.
	if err := p.inTurn(ctx, func() error { return nil }); err != nil {
		return false, err
	}
	found, err := p.readLeases(ctx, keys)
	if err != nil {
		return false, err
	}
	err = p.inTurn(ctx, func() error {
		lease, err := p.lease(ctx)
		if err != nil {
			return err
		}
		missing, outdated := p.judge(keys, found, lease)
		if len(missing) > 0 {
			if err := p.create(ctx, missing); err != nil {
				return err
			}
		}
		written := append(missing, outdated...)
		if wrote = len(written) > 0; !wrote {
			return nil
		}
		return p.putEach(ctx, written, lease, func(key string) wire.Condition {
			if seen := found[key]; seen.Lease == lease {
				return seen.Unchanged(key)
			}
			return wire.HasLease(key, p.byKey[key].lease)
		})
	})
	return wrote, err
}

// judge returns the keys that are missing, and those with an earlier lease or value of this client. It logs rivals.
func (p *publications) judge(keys []string, found map[string]wire.Seen, lease int64) (missing, outdated []string) {
	for _, key := range keys {
		seen, exists := found[key]
		switch own := p.byKey[key]; {
		case own == nil:
		case !exists:
			missing = append(missing, key)
		case seen.Lease == lease:
			own.lease, own.rival = lease, nil
			if own.doubtedIn == lease && seen.Revision != 0 && seen.Value != own.value {
				outdated = append(outdated, key)
			}
		case seen.Lease == own.lease:
			outdated = append(outdated, key)
		case own.rival == nil || *own.rival != seen.Lease:
			own.rival = &seen.Lease
			const text = "another client has written a published key: this client restores its value only when the key is missing"
			p.client.session.events.warn("rival", text, "key", key)
		}
	}
	return missing, outdated
}

func (p *publications) readLeases(ctx context.Context, keys []string) (map[string]wire.Seen, error) {
	lease, err := p.lease(ctx)
	if err != nil {
		return nil, err
	}
	isCertain := func(key string) bool { return p.byKey[key] == nil || p.byKey[key].doubtedIn != lease }
	p.mu.Lock()
	doubted := slices.DeleteFunc(slices.Clone(keys), isCertain)
	p.mu.Unlock()
	request := wire.EncodeReadLeases(keys, doubted, lease)
	response, err := p.client.call(ctx, rpc.Call{Method: wire.TxnMethod, Request: request, IsIdempotent: true})
	if err != nil {
		return nil, err
	}
	return wire.DecodeReadLeases(response, keys, lease)
}

func (p *publications) create(ctx context.Context, keys []string) error {
	// A repetition only leaves an empty lease, which expires.
	response, err := p.client.call(ctx, rpc.Call{Method: wire.LeaseGrantMethod, Request: wire.EncodeLeaseGrant(temporaryTTL), IsIdempotent: true})
	if err != nil {
		return err
	}
	temporary, err := wire.DecodeLease(response)
	if err != nil {
		return err
	}
	if err = p.putEach(ctx, keys, temporary, wire.IsMissing); err != nil {
		p.leaseInDoubt = temporary
	}
	return err
}

func (p *publications) putEach(ctx context.Context, keys []string, lease int64, condition func(key string) wire.Condition) error {
	var request []byte
	for _, key := range keys {
		request = wire.AppendPutIf(request, condition(key), key, p.byKey[key].value, lease)
	}
	if _, err := p.client.call(ctx, rpc.Call{Method: wire.TxnMethod, Request: request}); err != nil {
		return err
	}
	for _, key := range keys {
		p.byKey[key].lease = lease
	}
	return nil
}

func (p *publications) report(err error, attributes ...any) {
	if text := err.Error(); !p.oldRefusals[text] && !p.refusals[text] {
		p.client.session.events.warn("unpublished", "cannot keep a key published", append(attributes, "error", err)...)
	}
	p.refusals[err.Error()] = true
}
