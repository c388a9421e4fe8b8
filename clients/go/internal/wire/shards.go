package wire

import "encoding/binary"

// FollowMethod follows a group, among other subjects.
const FollowMethod = "/holdfast.v1.Changes/Follow"

// EncodeFollowShards returns the FollowRequest for the shards of one worker.
func EncodeFollowShards(group, member string, count int) []byte {
	return encoder{}.message(3, encoder{}.string(1, group).string(2, member).uint(3, uint64(count)))
}

// An Assignment gathers the messages of one update of a group.
type Assignment struct{ hasGroup bool }

// Add reads a FollowResponse. If that completes an update with news of the group, it returns all shards of the worker,
// which must be below count.
func (a *Assignment) Add(data []byte, count int) (shards []int, isComplete bool, err error) {
	response := decode(data)
	a.hasGroup = a.hasGroup || response.has(7)
	if response.uint(3) != 0 || !a.hasGroup {
		return nil, false, *response.err
	}
	a.hasGroup = false
	for packed := response.message(7).last(3).bytes; len(packed) > 0; {
		shard, size := binary.Uvarint(packed)
		if size <= 0 || shard >= uint64(count) {
			return nil, false, ErrMalformed
		}
		shards, packed = append(shards, int(shard)), packed[size:]
	}
	return shards, *response.err == nil, *response.err
}
