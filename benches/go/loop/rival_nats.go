// NATS: a key of a KV bucket is written and deleted, each with the revision that it expects. A client remembers its
// last revision and need not read it. The bucket's "republish" notifies waiters of a delete.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"
)

const (
	natsOtherRevision = 10071
	natsWriteUnderWay = 10164
)

type nats struct {
	link
	key, inbox string
	isShared   bool
	// Revisions of the key: that of this client's lock, the last delete, the delete that it has last tried to follow,
	// and the last notification.
	held, free, tried, seen int
	// The grants of earlier processes.
	earlier int
}

type natsResponse struct {
	Seq   int
	Error *struct{ Err_code int }
	State *struct{ Last_seq int }
}

func openNats(address string, name int, isShared bool) rival {
	plain := dial(address)
	// The server sends its INFO before TLS begins.
	must(plain.in.ReadString('\n'))
	c := &nats{link: plain.secured(), isShared: isShared, tried: -1}
	c.key, c.inbox = fmt.Sprint("$KV.locks.own.", run, ".", name), fmt.Sprint("inbox.", run, ".", fresh())
	login := must(json.Marshal(map[string]any{"verbose": false, "headers": true, "user": user, "pass": password}))
	must(fmt.Fprintf(c, "CONNECT %s\r\nSUB %s 1\r\n", login, c.inbox))
	if isShared {
		c.key = "$KV.locks.shared." + run
		must(fmt.Fprintf(c, "SUB seen.%s 2\r\n", run))
	}
	// The response also shows that the subscriptions are in place.
	c.earlier = c.grants(0)
	return c
}

// next returns the next response, or nil after any other message.
func (c *nats) next() []byte {
	words := strings.Fields(must(c.in.ReadString('\n')))
	require(words[0] != "-ERR", words)
	if words[0] == "PING" {
		must(io.WriteString(c, "PONG\r\n"))
	}
	if !strings.HasSuffix(words[0], "MSG") {
		return nil
	}
	message := c.take(must(strconv.Atoi(words[len(words)-1])) + len("\r\n"))
	if words[2] == "1" {
		return message
	}
	_, rest, _ := bytes.Cut(message, []byte("\nNats-Sequence: "))
	c.seen = must(strconv.Atoi(string(rest[:bytes.IndexByte(rest, '\r')])))
	if bytes.Contains(message, []byte("KV-Operation: DEL")) {
		c.free = max(c.free, c.seen)
	}
	return nil
}

func (c *nats) receivesWithin(limit time.Duration) bool {
	check(c.SetReadDeadline(time.Now().Add(limit)))
	_, err := c.in.Peek(1)
	check(c.SetReadDeadline(time.Time{}))
	return err == nil
}

func (c *nats) publish(subject, head, body string) {
	head = "NATS/1.0\r\n" + head + "\r\n"
	must(fmt.Fprintf(c, "HPUB %s %s %d %d\r\n%s%s\r\n", subject, c.inbox, len(head), len(head)+len(body), head, body))
}

func (c *nats) call(subject, head, body string) (response natsResponse) {
	c.publish(subject, head, body)
	var text []byte
	for text == nil {
		text = c.next()
	}
	check(json.Unmarshal(text, &response))
	return response
}

// write returns the new revision, or 0 if another client was first.
func (c *nats) write(expected int, head, body string) int {
	for {
		response := c.call(c.key, fmt.Sprint("Nats-Expected-Last-Subject-Sequence: ", expected, "\r\n", head), body)
		if response.Error == nil {
			return response.Seq
		}
		code := response.Error.Err_code
		require(code == natsWriteUnderWay || code == natsOtherRevision && c.isShared, "NATS error ", code)
		// The write that is under way may be the delete of the last notification, so only a newer one decides.
		for c.isShared && head == "" && c.seen <= expected && c.receivesWithin(20*time.Millisecond) {
			c.next()
		}
		if c.seen > expected || code == natsOtherRevision {
			return 0
		}
	}
}

func (c *nats) lock() {
	for c.held = 0; c.held == 0; c.held = c.write(c.tried, "", c.inbox) {
		for c.free == c.tried {
			c.next()
		}
		c.tried = c.free
	}
}

func (c *nats) unlock() {
	revision := c.write(c.held, "KV-Operation: DEL\r\n", "")
	require(revision > 0, "NATS has refused a release")
	if c.free = max(c.free, revision); c.isShared {
		c.tried = revision
	}
}

func (c *nats) grants(int) int {
	return c.call("$JS.API.STREAM.INFO.KV_locks", "", "").State.Last_seq/2 - c.earlier
}
