// PostgreSQL, with prepared statements: a lease in a row, or an advisory lock.
package main

import (
	"fmt"
	"slices"
	"strconv"
	"sync/atomic"
)

type postgres struct {
	link
	isAdvisory, isNotified bool
}

var (
	takeLock, freeLock = execute("take"), execute("free")
	// The server does not count advisory locks, but their release returns true only to a holder.
	released atomic.Int64
)

func message(kind byte, body string) []byte {
	return append(bigEndian.AppendUint32([]byte{kind}, uint32(len(body)+4)), body...)
}

func execute(statement string) []byte {
	bind := message('B', "\x00"+statement+"\x00\x00\x00\x00\x00\x00\x00")
	return slices.Concat(bind, message('E', "\x00\x00\x00\x00\x00"), message('S', ""))
}

func connectPostgres(address string) *postgres {
	c := &postgres{link: dial(address)}
	c.call(message(0, "\x00\x03\x00\x00user\x00bench\x00database\x00postgres\x00\x00")[1:])
	return c
}

func openRow(address string, name int, isShared bool) rival {
	c := connectPostgres(address)
	first, take, free := rowStatements(name, isShared)
	for _, statement := range first {
		c.query(statement)
	}
	return c.prepare(take, free)
}

func openAdvisory(address string, name int, _ bool) rival {
	c := connectPostgres(address)
	c.isAdvisory = true
	return c.prepare(fmt.Sprint("SELECT pg_advisory_lock(", name, ")"), fmt.Sprint("SELECT pg_advisory_unlock(", name, ")"))
}

func (c *postgres) prepare(take, free string) rival {
	c.call(slices.Concat(message('P', "take\x00"+take+"\x00\x00\x00"), message('P', "free\x00"+free+"\x00\x00\x00"), message('S', "")))
	return c
}

func (c *postgres) next() (kind byte, body []byte) {
	head := c.take(5)
	kind, body = head[0], c.take(int(bigEndian.Uint32(head[1:]))-4)
	if kind == 'E' {
		check(fmt.Errorf("%q", body))
	}
	c.isNotified = c.isNotified || kind == 'A'
	return kind, body
}

// call returns the only column of the last row, if there is one.
func (c *postgres) call(request []byte) (value string, found bool) {
	must(c.Write(request))
	for kind, body := c.next(); kind != 'Z'; kind, body = c.next() {
		if kind == 'D' {
			value, found = string(body[6:]), true
		}
	}
	return value, found
}

func (c *postgres) query(sql string) string {
	value, _ := c.call(message('Q', sql+"\x00"))
	return value
}

func (c *postgres) lock() {
	for {
		c.isNotified = false
		if _, found := c.call(takeLock); found {
			return
		}
		for !c.isNotified {
			c.next()
		}
	}
}

func (c *postgres) unlock() {
	value, _ := c.call(freeLock)
	require(value == "t", "PostgreSQL has refused a release")
	released.Add(1)
}

func (c *postgres) grants(int) int {
	if c.isAdvisory {
		return int(released.Load())
	}
	return must(strconv.Atoi(c.query("SELECT sum(token) FROM " + run)))
}
