package wire

import "holdfast.invalid/holdfast/internal/sorted"

// EncodeGet returns a TxnRequest that reads one key. A plain Range cannot be fenced.
func EncodeGet(key string) []byte {
	return encoder{}.message(2, encoder{}.message(1, encoder{}.string(1, key)))
}

// DecodeGet decodes the response to EncodeGet.
func DecodeGet(data []byte) (value string, found bool, err error) {
	response := decode(data)
	pairs := response.message(3).message(1)
	value = pairs.message(2).string(5)
	return value, pairs.has(2), *response.err
}

// EncodePut returns a PutRequest.
func EncodePut(key, value string) []byte {
	return encoder{}.string(1, key).string(2, value)
}

// EncodeValueChange returns a PutRequest that keeps the lease of its key, which must exist.
func EncodeValueChange(key, value string) []byte {
	return encoder(EncodePut(key, value)).bool(6, true)
}

// DecodeOpenWriter decodes an OpenWriterResponse. EncodeLease returns the request.
func DecodeOpenWriter(data []byte) (lease, ttlSeconds int64, err error) {
	response := decode(data)
	return response.int(1), response.int(2), *response.err
}

// EncodeDelete returns the DeleteRangeRequest for one key.
func EncodeDelete(key string) []byte {
	return encoder{}.string(1, key)
}

// DecodeDelete returns the number of keys that a DeleteRangeResponse reports.
func DecodeDelete(data []byte) (int, error) {
	response := decode(data)
	return int(response.int(2)), *response.err
}

// The values of Compare.target.
const (
	targetCreate = 1
	targetValue  = 3
	targetLease  = 4
)

// EncodeLeasedPut returns a PutRequest with a lease.
func EncodeLeasedPut(key, value string, lease int64) []byte {
	return encoder(EncodePut(key, value)).uint(3, uint64(lease))
}

// A Condition is a Compare.
type Condition encoder

// IsMissing requires that a key does not exist.
func IsMissing(key string) Condition {
	return Condition(append(encoder{}.uint(2, targetCreate).string(3, key).tag(5, varintType), 0))
}

// HasLease requires that a key has this lease, which is not 0.
func HasLease(key string, lease int64) Condition {
	return Condition(encoder{}.uint(2, targetLease).string(3, key).uint(8, uint64(lease)))
}

// AppendPutIf adds a put with a condition of its own to a TxnRequest.
func AppendPutIf(txn []byte, condition Condition, key, value string, lease int64) []byte {
	put := encoder{}.message(2, EncodeLeasedPut(key, value, lease))
	nested := encoder{}.message(1, encoder(condition)).message(2, put)
	return encoder(txn).message(2, encoder{}.message(4, nested))
}

// EncodeReadLeases returns a TxnRequest that reads the keys, unless all have the expected lease.
// It reads the doubted ones in any case.
func EncodeReadLeases(keys, doubted []string, expected int64) []byte {
	var txn encoder
	for _, key := range doubted {
		txn = txn.message(2, encoder{}.message(1, encoder{}.string(1, key)))
	}
	for _, key := range keys {
		txn = txn.message(1, encoder(HasLease(key, expected)))
		txn = txn.message(3, encoder{}.message(1, encoder{}.string(1, key)))
	}
	return txn
}

// Seen is the state of a key. If Revision is 0, only the lease is known.
type Seen struct {
	Lease, Revision int64
	Value           string
}

// Unchanged requires that the key was not written since it was read.
func (s Seen) Unchanged(key string) Condition {
	return Condition(encoder{}.uint(2, targetModRevision).string(3, key).uint(6, uint64(s.Revision)))
}

// DecodeReadLeases returns those keys of EncodeReadLeases that exist.
func DecodeReadLeases(data []byte, keys []string, expected int64) (map[string]Seen, error) {
	response, found := decode(data), map[string]Seen{}
	if response.uint(2) != 0 {
		for _, key := range keys {
			found[key] = Seen{Lease: expected}
		}
	}
	for _, read := range response.repeated(3) {
		for _, pair := range read.message(1).repeated(2) {
			found[pair.string(1)] = Seen{Lease: pair.int(6), Revision: pair.int(3), Value: pair.string(5)}
		}
	}
	return found, *response.err
}

// EncodeDeletePrefix returns a DeleteRangeRequest.
func EncodeDeletePrefix(prefix string) []byte {
	start, end := Span(prefix)
	return encoder{}.string(1, start).string(2, end)
}

// EncodeTxn returns a TxnRequest.
func EncodeTxn(expect map[string]string, absent []string, puts map[string]string, deletes []string) []byte {
	var txn, read encoder
	for key, value := range expect {
		txn = txn.message(1, encoder{}.uint(2, targetValue).string(3, key).message(7, encoder(value)))
		read = EncodeGet(key)
	}
	for _, key := range absent {
		txn = txn.message(1, encoder(IsMissing(key)))
		read = EncodeGet(key)
	}
	for key, value := range puts {
		txn = txn.message(2, encoder{}.message(2, EncodePut(key, value)))
	}
	for _, key := range deletes {
		txn = txn.message(2, encoder{}.message(3, EncodeDelete(key)))
	}
	if len(puts)+len(deletes) == 0 {
		// This read makes even a transaction without changes linearizable.
		txn = append(txn, read...)
	}
	return txn
}

// DecodeTxn returns whether the conditions of a transaction were met.
func DecodeTxn(data []byte) (bool, error) {
	response := decode(data)
	return response.uint(2) != 0, *response.err
}

// Span returns the first key with this prefix, and the end of their range.
func Span(prefix string) (start, end string) {
	for last := len(prefix) - 1; last >= 0; last-- {
		if prefix[last] != 0xff {
			return prefix, prefix[:last] + string([]byte{prefix[last] + 1})
		}
	}
	return max(prefix, "\x00"), "\x00"
}

// EncodeRange returns a RangeRequest. With a limit of 0, it only counts.
func EncodeRange(start, end string, limit int, revision int64) []byte {
	return encoder{}.string(1, start).string(2, end).uint(3, uint64(limit)).uint(4, uint64(revision)).bool(9, limit == 0)
}

// A Pair is a key with its latest write.
type Pair struct {
	Key, Value string
	Revision   int64
	Deleted    bool
}

// A Page is a RangeResponse.
type Page struct {
	Revision int64
	Pairs    []sorted.Pair
	More     bool
}

// DecodeRange decodes a RangeResponse.
func DecodeRange(data []byte) (Page, error) {
	response := decode(data)
	page := Page{Revision: response.message(1).int(3), More: response.uint(3) != 0}
	pairs := response.repeated(2)
	page.Pairs = make([]sorted.Pair, len(pairs))
	for i, pair := range pairs {
		page.Pairs[i] = sorted.Pair{Key: pair.string(1), Value: pair.string(5)}
	}
	return page, *response.err
}

// EncodeWatchKeys returns etcd's WatchRequest.
func EncodeWatchKeys(start, end string, from int64) []byte {
	return encoder{}.message(1, encoder{}.string(1, start).string(2, end).uint(3, uint64(from)))
}

// Events is etcd's WatchResponse.
type Events struct {
	Pairs                []Pair
	Cancelled, Compacted bool
}

// DecodeEvents decodes etcd's WatchResponse.
func DecodeEvents(data []byte) (Events, error) {
	response := decode(data)
	events := Events{Cancelled: response.uint(4) != 0, Compacted: response.uint(5) != 0}
	for _, event := range response.repeated(11) {
		pair := event.message(2)
		events.Pairs = append(events.Pairs, Pair{pair.string(1), pair.string(5), pair.int(3), event.uint(1) != 0})
	}
	return events, *response.err
}
