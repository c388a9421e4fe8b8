package holdfast

// Refuses a wait that only its caller's own holds could end.
//
// Work may pass its context to a goroutine that outlives it, and rightly waits for the same lock. So a hold counts only if
// the context ends with it: the release would then cancel the wait before it could succeed. Package context shows that
// only by the identity of the channel Done.

import (
	"context"
	"slices"

	"holdfast.invalid/holdfast/internal/wire"
)

// boundTo returns the innermost hold whose release provably ends ctx, or nil.
func boundTo(ctx context.Context) *Held {
	if held := heldBy(ctx); held != nil && ctx.Done() == held.ctx.Done() {
		return held
	}
	return nil
}

// checkReentry fails if the holds that ctx is bound to leave no room for this request.
func (l Lock) checkReentry(ctx context.Context) error {
	if l.wait != forever && !l.hasDefaultWait {
		return nil
	}
	for _, want := range l.wants {
		weight, limit := uint64(want.Weight), want.Limit
		for outer := boundTo(ctx); outer != nil; outer = outer.bound {
			if own, holds := outer.claimOn(want.Name, l.client); holds {
				weight, limit = weight+uint64(own.Weight), min(limit, own.Limit)
			}
		}
		if weight > uint64(limit) {
			return invalid("the calling work holds %q, and locks are not reentrant: pass the Held to the inner code", want.Name)
		}
	}
	return nil
}

// claimOn returns what the hold has of a name in the cluster of that client.
func (h *Held) claimOn(name string, client *Client) (claim wire.Want, holds bool) {
	at := slices.IndexFunc(h.lock.wants, func(want wire.Want) bool { return want.Name == name })
	if at < 0 {
		return claim, false
	}
	ownCluster, _ := h.lock.client.cluster.Home()
	if cluster, _ := client.cluster.Home(); cluster != ownCluster {
		return claim, false
	}
	h.fencing.RLock()
	defer h.fencing.RUnlock()
	if claim = h.lock.wants[at]; h.shared && claim.Limit == 1 {
		claim.Limit = wire.ReadLimit
	}
	return claim, true
}
