// Holdfast's sessions: one stream for each client. A release is sent with the next request, and is not awaited.
package main

// The fields of SessionRequest and SessionResponse.
const (
	sessionOpen, sessionEnter, sessionLeave, sessionClose       = 1, 4, 5, 7
	sessionAttached, sessionGranted, sessionLeft, sessionClosed = 1, 4, 10, 11
	sessionRefused, sessionLost                                 = 6, 9
)

type session struct {
	*grpc
	revisions
	want protobuf
	// The id of the last request, and the number of requests whose release is confirmed.
	id, left uint64
}

func openSession(address string, name int, _ bool) rival {
	c := &session{grpc: connectGrpc(address), revisions: firstRevision()}
	c.want = protobuf{}.text(1, lockName(name)).number(2, 1).number(3, 1)
	c.begin("/holdfast.v1.Locks/Session")
	c.order(sessionOpen, protobuf{}.number(2, leaseSeconds))
	c.await(sessionAttached)
	return c
}

func (c *session) order(kind byte, request protobuf) { c.send(protobuf{}.nested(kind, request), 0) }

func (c *session) await(kind uint64) {
	for {
		response := c.receive()
		require(response.field(sessionRefused) == nil && response.field(sessionLost) == nil, "the session has failed: ", response)
		if response.field(sessionLeft) != nil {
			c.left++
		}
		if response.field(kind) != nil {
			return
		}
	}
}

func (c *session) lock() {
	c.id++
	c.order(sessionEnter, protobuf{}.number(1, c.id).nested(2, c.want))
	c.await(sessionGranted)
}

func (c *session) unlock() { c.order(sessionLeave, protobuf{}.number(1, c.id)) }

func (c *session) flush() {
	for c.left < c.id {
		c.await(sessionLeft)
	}
}

func (c *session) end() {
	c.order(sessionClose, nil)
	c.await(sessionClosed)
}
