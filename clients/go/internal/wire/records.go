package wire

import (
	"encoding/binary"
	"time"
)

// The paths of the calls on plain leases, and of those with which a member keeps the record of a job.
const (
	LeaseGrantMethod  = "/etcdserverpb.Lease/LeaseGrant"
	LeaseRevokeMethod = "/etcdserverpb.Lease/LeaseRevoke"
	BeginMethod       = "/holdfast.v1.Jobs/Begin"
	RenewMethod       = "/holdfast.v1.Jobs/Renew"
	FinishMethod      = "/holdfast.v1.Jobs/Finish"
)

// targetModRevision is a value of Compare.target.
const targetModRevision = 2

// An Outcome is the end of an attempt.
type Outcome uint64

// The values of AttemptRequest.Outcome.
const (
	Succeeded Outcome = iota + 1
	Failed
	Unused
)

// A Verdict says whether the caller must work.
type Verdict uint64

// The values of BeginResponse.Verdict.
const (
	Work Verdict = iota + 1
	Done
)

// An Attempt is an AttemptRequest.
type Attempt struct {
	Name, ID     string
	Lease, Token int64
	// Retention is rounded up to seconds.
	Retention        time.Duration
	Attempts, Number uint32
	Unused           []int64
	Outcome          Outcome
	Detail           string
	Release          bool
}

// Encode returns the bytes of the request.
func (a Attempt) Encode() []byte {
	var unused []byte
	for _, token := range a.Unused {
		unused = binary.AppendUvarint(unused, uint64(token))
	}
	return encoder{}.string(1, a.Name).string(2, a.ID).uint(3, uint64(a.Lease)).uint(4, uint64(a.Token)).
		uint(5, seconds(a.Retention)).uint(6, uint64(a.Attempts)).string(7, string(unused)).uint(8, uint64(a.Number)).
		uint(9, uint64(a.Outcome)).string(10, a.Detail).bool(11, a.Release)
}

// Begun is a BeginResponse.
type Begun struct {
	Verdict Verdict
	Attempt uint32
	Message string
}

// DecodeBegun decodes a BeginResponse.
func DecodeBegun(data []byte) (Begun, error) {
	response := decode(data)
	return Begun{Verdict(response.uint(1)), response.uint32(2), response.string(3)}, *response.err
}

// EncodeLeaseGrant returns a LeaseGrantRequest. The TTL is rounded up to seconds.
func EncodeLeaseGrant(ttl time.Duration) []byte {
	return encoder{}.uint(1, seconds(ttl))
}

// EncodeLease returns a LeaseRevokeRequest.
func EncodeLease(lease int64) []byte {
	return encoder{}.uint(1, uint64(lease))
}

// DecodeLease decodes a LeaseGrantResponse.
func DecodeLease(data []byte) (lease int64, err error) {
	response := decode(data)
	return response.int(2), *response.err
}

func seconds(length time.Duration) uint64 {
	return uint64((length + time.Second - 1) / time.Second)
}
