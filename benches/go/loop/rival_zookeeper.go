// ZooKeeper: the usual queue of ephemeral nodes. The create and the listing are sent together.
package main

import (
	"fmt"
	"path"
)

const (
	zkCreate, zkDelete, zkExists, zkData, zkChildren, zkClose = 1, 2, 3, 4, 8, -11
	zkNoNode, zkNodeExists                                    = -101, -110
	zkPersistent, zkEphemeralSequential                       = 0, 3
	zkAllRights                                               = 31
	zkEventID, zkAuthID, zkAuth                               = -1, -4, 100
	// Of the count of changes to a node's children, in the response to zkExists.
	zkChildVersionOffset = 36
)

type zookeeper struct {
	link
	folder, node string
	unsent       []byte
	// With isAhead, a release is sent with the next request, and is not awaited.
	isAhead, isNotified bool
	unreadDeletes       int
}

func zkFolder(name int) string { return fmt.Sprint("/", run, "-", name) }

func openZookeeper(address string, name int, isAhead bool) rival {
	c := &zookeeper{link: dial(address).secured(), folder: zkFolder(name), isAhead: isAhead}
	c.send(0, 0, 0, 30_000, 0, 0, string(make([]byte, 16)), byte(0))
	c.frame()
	if user != "" {
		c.send(zkAuthID, zkAuth, 0, "digest", user+":"+password)
		c.response()
	}
	c.create(c.folder, zkPersistent)
	c.response()
	return c
}

func (c *zookeeper) send(fields ...any) {
	var body []byte
	for _, field := range fields {
		switch field := field.(type) {
		case int:
			body = bigEndian.AppendUint32(body, uint32(field))
		case string:
			body = append(bigEndian.AppendUint32(body, uint32(len(field))), field...)
		case byte:
			body = append(body, field)
		}
	}
	c.unsent = append(bigEndian.AppendUint32(c.unsent, uint32(len(body))), body...)
}

// create gives the node only to the user, if there is one.
func (c *zookeeper) create(node string, mode int) {
	scheme, id := "world", "anyone"
	if user != "" {
		scheme, id = "auth", ""
	}
	c.send(1, zkCreate, node, "", 1, zkAllRights, scheme, id, mode)
}

func (c *zookeeper) frame() []byte {
	if len(c.unsent) > 0 {
		must(c.Write(c.unsent))
		c.unsent = c.unsent[:0]
	}
	return c.take(int(bigEndian.Uint32(c.take(4))))
}

// response skips events, and the responses to deletes that were not awaited. It returns nil if the node is missing,
// or exists already.
func (c *zookeeper) response() []byte {
	for {
		frame := c.frame()
		id, code := int32(bigEndian.Uint32(frame)), int32(bigEndian.Uint32(frame[12:]))
		require(code == 0 || (code == zkNoNode || code == zkNodeExists) && c.unreadDeletes == 0, "ZooKeeper error ", code)
		switch {
		case id == zkEventID:
			c.isNotified = true
		case c.unreadDeletes > 0:
			c.unreadDeletes--
		case code == 0:
			return frame[16:]
		default:
			return nil
		}
	}
}

func (c *zookeeper) lock() {
	c.create(c.folder+"/n", zkEphemeralSequential)
	c.send(1, zkChildren, c.folder, byte(0))
	c.node = string(c.response()[4:])
	for {
		before := ""
		for rest := c.response()[4:]; len(rest) > 0; rest = rest[4+bigEndian.Uint32(rest):] {
			if child := string(rest[4 : 4+bigEndian.Uint32(rest)]); child < path.Base(c.node) {
				before = max(before, child)
			}
		}
		if before == "" {
			return
		}
		c.isNotified = false
		c.send(1, zkData, c.folder+"/"+before, byte(1))
		if c.response() != nil && !c.isNotified {
			c.frame()
		}
		c.send(1, zkChildren, c.folder, byte(0))
	}
}

func (c *zookeeper) unlock() {
	c.send(1, zkDelete, c.node, -1)
	if c.isAhead {
		c.unreadDeletes++
	} else {
		require(c.response() != nil, "ZooKeeper has refused a release")
	}
}

func (c *zookeeper) changes(folder string) int {
	c.send(1, zkExists, folder, byte(0))
	return int(bigEndian.Uint32(c.response()[zkChildVersionOffset:]))
}

func (c *zookeeper) flush() {
	if c.unreadDeletes > 0 {
		c.changes("/")
	}
}

func (c *zookeeper) end() {
	c.send(1, zkClose)
	c.response()
}

func (c *zookeeper) grants(names int) (sum int) {
	for name := range names {
		sum += c.changes(zkFolder(name))
	}
	return sum / 2
}
