package wire

// The paths of the calls other than Session.
const (
	WatchMethod        = "/holdfast.v1.Locks/Watch"
	ProclaimMethod     = "/holdfast.v1.Elections/Proclaim"
	ObserveMethod      = "/holdfast.v1.Elections/Observe"
	TxnMethod          = "/etcdserverpb.KV/Txn"
	PutMethod          = "/etcdserverpb.KV/Put"
	DeleteMethod       = "/etcdserverpb.KV/DeleteRange"
	AuthenticateMethod = "/etcdserverpb.Auth/Authenticate"
)

// EncodeWatch returns the WatchRequest for one lock.
func EncodeWatch(name string) []byte {
	return encoder{}.string(1, name)
}

// DecodeWatch returns the values of the shared holders in a WatchResponse, and whether it has a lock.
func DecodeWatch(data []byte) (values []string, hasLock bool, err error) {
	response := decode(data)
	for _, holder := range response.message(2).repeated(6) {
		values = append(values, holder.string(19))
	}
	return values, response.has(2), *response.err
}

// EncodeProclaim returns a ProclaimRequest.
func EncodeProclaim(name string, term int64, value string) []byte {
	return encoder{}.string(1, name).uint(2, uint64(term)).string(3, value)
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

// EncodeDelete returns the DeleteRangeRequest for one key.
func EncodeDelete(key string) []byte {
	return encoder{}.string(1, key)
}

// DecodeDelete returns whether a DeleteRangeResponse reports a deleted key.
func DecodeDelete(data []byte) (bool, error) {
	response := decode(data)
	return response.int(2) > 0, *response.err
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
