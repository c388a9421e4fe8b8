// Consul: a session acquires a key. A waiter makes blocking reads until the key has no session.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
)

type consul struct {
	link
	key, session string
	isShared     bool
}

func openConsul(address string, name int, isShared bool) rival {
	c := &consul{link: dial(address), key: fmt.Sprint("kv/", run, "/", name), isShared: isShared}
	var session struct{ ID string }
	text, _ := c.call("PUT", "session/create", `{"TTL": "600s"}`)
	check(json.Unmarshal(text, &session))
	c.session = session.ID
	return c
}

func (c *consul) call(method, target, body string) (text []byte, index string) {
	must(fmt.Fprintf(c, "%s /v1/%s HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n%s", method, target, len(body), body))
	response := must(http.ReadResponse(c.in, nil))
	text = must(io.ReadAll(response.Body))
	require(response.StatusCode == http.StatusOK || response.StatusCode == http.StatusNotFound, string(text))
	return text, response.Header.Get("X-Consul-Index")
}

func (c *consul) put(verb string) bool {
	text, _ := c.call("PUT", c.key+"?"+verb+"="+c.session, "")
	return bytes.HasPrefix(text, []byte("true"))
}

func (c *consul) lock() {
	for text, index := []byte(nil), "0"; ; {
		if c.isShared {
			text, index = c.call("GET", c.key+"?index="+index, "")
		}
		if !bytes.Contains(text, []byte(`"Session"`)) && c.put("acquire") {
			return
		}
	}
}

func (c *consul) unlock() { require(c.put("release"), "Consul has refused a release") }

func (c *consul) grants(int) (sum int) {
	var keys []struct{ LockIndex int }
	text, _ := c.call("GET", "kv/"+run+"/?recurse&consistent", "")
	check(json.Unmarshal(text, &keys))
	for _, key := range keys {
		sum += key.LockIndex
	}
	return sum
}
