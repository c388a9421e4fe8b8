// etcd's Lock service, on etcd or Holdfast. Each client has one lease, and awaits both Lock and Unlock.
package main

import "sync"

type lockService struct {
	*grpc
	revisions
	lease   uint64
	request protobuf
	key     protobuf
}

// revisions counts the grants since a revision. Each grant and each release raises that by one.
type revisions uint64

func currentRevision() revisions {
	c := connectGrpc(endpoints[0])
	defer c.Close()
	return revisions(c.call("/etcdserverpb.KV/Range", protobuf{}.text(1, own)).field(1).field(3).varint())
}

var firstRevision = sync.OnceValue(currentRevision)

func (first revisions) grants(int) int { return int(currentRevision()-first) / 2 }

func openLockService(address string, name int, _ bool) rival {
	c := &lockService{grpc: connectGrpc(address), revisions: firstRevision()}
	c.lease = c.call("/etcdserverpb.Lease/LeaseGrant", protobuf{}.number(1, leaseSeconds)).field(2).varint()
	c.request = protobuf{}.text(1, lockName(name)).number(2, c.lease)
	return c
}

func (c *lockService) lock()   { c.key = c.call("/v3lockpb.Lock/Lock", c.request).field(2) }
func (c *lockService) unlock() { c.call("/v3lockpb.Lock/Unlock", protobuf{}.nested(1, c.key)) }
func (c *lockService) end()    { c.call("/etcdserverpb.Lease/LeaseRevoke", protobuf{}.number(1, c.lease)) }
