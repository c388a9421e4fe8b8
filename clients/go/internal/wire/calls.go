package wire

import "slices"

// The paths of the calls other than Session.
const (
	WatchMethod         = "/holdfast.v1.Locks/Watch"
	GetLockMethod       = "/holdfast.v1.Locks/Get"
	ObserveMethod       = "/holdfast.v1.Elections/Observe"
	TxnMethod           = "/etcdserverpb.KV/Txn"
	RangeMethod         = "/etcdserverpb.KV/Range"
	WatchKeysMethod     = "/etcdserverpb.Watch/Watch"
	PutMethod           = "/etcdserverpb.KV/Put"
	DeleteMethod        = "/etcdserverpb.KV/DeleteRange"
	GuardedDeleteMethod = "/holdfast.v1.Keys/DeleteRange"
	OpenWriterMethod    = "/holdfast.v1.Keys/OpenWriter"
	AuthenticateMethod  = "/etcdserverpb.Auth/Authenticate"
)

// EncodeWatch returns the GetRequest or WatchRequest for one lock.
func EncodeWatch(name string) []byte {
	return encoder{}.string(1, name)
}

// EncodeWatchOfHolders returns a WatchRequest that accepts changes of the holders.
func EncodeWatchOfHolders(name string) []byte {
	return encoder{}.string(1, name).bool(3, true)
}

// A Place is a holder or a waiter.
type Place struct {
	Key, Owner, Value string
	Token             int64
	Weight, Limit     uint32
	Label             string
	Kind              Kind
}

func (d decoder) place() Place {
	return Place{d.string(2), d.string(7), d.string(19), d.int(3), d.uint32(16), d.uint32(17), d.string(22), Kind(d.uint(23))}
}

func (d decoder) places(number uint64) (places []Place) {
	for _, p := range d.repeated(number) {
		places = append(places, p.place())
	}
	return places
}

// Holders are those of a shared lock. A change sorts nothing, because each member of a group receives each change.
type Holders struct {
	ByKey map[string]Place
	// Values has their distinct values in order, except the empty one, and counts how many holders have each.
	Values []string
	counts map[string]int
}

// Update applies a WatchResponse, and reports whether that had news.
func (h *Holders) Update(data []byte) (hasNews bool, err error) {
	response := decode(data)
	joined, left := response.places(4), response.places(5)
	if response.has(2) {
		*h, joined = Holders{}, response.message(2).places(6)
	}
	for _, place := range left {
		h.remove(place.Key)
	}
	h.Add(joined)
	return response.has(2) || len(joined)+len(left) > 0, *response.err
}

// Add replaces the holders that have the same keys.
func (h *Holders) Add(places []Place) {
	if h.ByKey == nil {
		h.ByKey, h.counts = map[string]Place{}, map[string]int{}
	}
	for _, place := range places {
		h.remove(place.Key)
		h.ByKey[place.Key] = place
		h.counts[place.Value]++
		if at, found := slices.BinarySearch(h.Values, place.Value); !found && place.Value != "" {
			h.Values = slices.Insert(h.Values, at, place.Value)
		}
	}
}

func (h *Holders) remove(key string) {
	place, holds := h.ByKey[key]
	if !holds {
		return
	}
	delete(h.ByKey, key)
	if h.counts[place.Value]--; h.counts[place.Value] == 0 {
		delete(h.counts, place.Value)
		if at, found := slices.BinarySearch(h.Values, place.Value); found {
			h.Values = slices.Delete(h.Values, at, at+1)
		}
	}
}

// A Lock is the queue of a name.
type Lock struct {
	Holders, Waiters []Place
	Holding, Waiting int
}

// DecodeLock returns the lock in a WatchResponse or a GetResponse, and whether it has one.
func DecodeLock(data []byte) (lock Lock, hasLock bool, err error) {
	response := decode(data)
	fields := response.message(2)
	places := fields.places
	if lock = (Lock{places(6), places(3), int(fields.int(7)), int(fields.int(4))}); lock.Holders == nil {
		lock.Holders = places(2)
	}
	return lock, response.has(2), *response.err
}

// EncodeObserve returns an ObserveRequest.
func EncodeObserve(name string, afterRevision int64) []byte {
	return encoder{}.string(1, name).uint(2, uint64(afterRevision))
}

// Observed is an ObserveResponse. Term is 0 without a leader.
type Observed struct {
	Revision, Term int64
	Value, Owner   string
}

// DecodeObserve decodes an ObserveResponse. It is not known if it has a variant of a later release.
func DecodeObserve(data []byte) (observed Observed, known bool, err error) {
	response := decode(data)
	leader := response.message(2)
	if response.has(3) {
		leader = response.message(3)
	}
	observed = Observed{
		Revision: response.message(1).int(3),
		Term:     leader.int(3),
		Value:    leader.string(2),
		Owner:    leader.string(5),
	}
	return observed, response.has(2) || response.has(3) || response.has(4), *response.err
}

// EncodeAuthenticate returns an AuthenticateRequest.
func EncodeAuthenticate(user, password string) []byte {
	return encoder{}.string(1, user).string(2, password)
}

// DecodeAuthenticate returns the token in an AuthenticateResponse.
func DecodeAuthenticate(data []byte) (string, error) {
	response := decode(data)
	return response.string(2), *response.err
}
