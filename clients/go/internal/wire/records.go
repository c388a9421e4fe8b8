package wire

import (
	"encoding/binary"
	"time"
)

// The paths of the calls on plain leases.
const (
	LeaseGrantMethod     = "/etcdserverpb.Lease/LeaseGrant"
	LeaseKeepAliveMethod = "/etcdserverpb.Lease/LeaseKeepAlive"
	LeaseRevokeMethod    = "/etcdserverpb.Lease/LeaseRevoke"
)

// targetModRevision is a value of Compare.target.
const targetModRevision = 2

// DecodeRecord decodes the response to EncodeGet. The revision of a missing key is 0.
func DecodeRecord(data []byte) (value string, revision int64, err error) {
	response := decode(data)
	pair := response.message(3).message(1).message(2)
	return pair.string(5), pair.int(3), *response.err
}

// EncodeReplace returns a TxnRequest that puts a key if its latest write has this revision. An empty value deletes it.
func EncodeReplace(key, value string, revision, lease int64) []byte {
	unchanged := encoder{}.uint(2, targetModRevision).string(3, key)
	// The member of a oneof is sent even if it is 0.
	unchanged = binary.AppendUvarint(unchanged.tag(6, varintType), uint64(revision))
	change := encoder{}.message(2, EncodeLeasedPut(key, value, lease))
	if value == "" {
		change = encoder{}.message(3, EncodeDelete(key))
	}
	return encoder{}.message(1, unchanged).message(2, change)
}

// DecodeReplace decodes the response to EncodeReplace.
func DecodeReplace(data []byte) (applied bool, revision int64, err error) {
	response := decode(data)
	header := response.message(1)
	return response.uint(2) != 0, header.int(3), *response.err
}

// EncodeLeaseGrant returns a LeaseGrantRequest. The TTL is rounded up to seconds.
func EncodeLeaseGrant(ttl time.Duration) []byte {
	return encoder{}.uint(1, uint64((ttl+time.Second-1)/time.Second))
}

// EncodeLease returns a LeaseKeepAliveRequest or a LeaseRevokeRequest.
func EncodeLease(lease int64) []byte {
	return encoder{}.uint(1, uint64(lease))
}

// DecodeLease decodes a LeaseGrantResponse or a LeaseKeepAliveResponse.
func DecodeLease(data []byte) (lease int64, alive bool, err error) {
	response := decode(data)
	return response.int(2), response.int(3) > 0, *response.err
}
