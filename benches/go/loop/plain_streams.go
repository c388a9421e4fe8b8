// The calls over HTTP that stream their responses: Channels and Changes, and the nearest ones of etcd's gateway.
package main

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"strings"
)

const (
	groupLimit = 1<<32 - 1
	shardCount = 256
	// No lease ends during a row, so nothing is renewed.
	longTTL = 900
)

// A stream is a response with one JSON object a line.
type stream struct {
	io.Closer
	lines *bufio.Reader
}

func open(path string, fields object) stream {
	request := must(http.NewRequest("POST", endpoints[0]+path, bytes.NewReader(must(json.Marshal(fields)))))
	request.Header.Set("Content-Type", "application/json")
	response := must(web.Do(request))
	require(response.StatusCode == http.StatusOK, path, ": ", response.Status)
	return stream{response.Body, bufio.NewReader(response.Body)}
}

// await reads until it has seen the field so many times, and returns the last line.
func (s stream) await(field string, times int) []byte {
	for name := []byte(`"` + field + `":`); ; {
		line := must(s.lines.ReadBytes('\n'))
		require(!bytes.HasPrefix(line, []byte(`{"error"`)) && !bytes.Contains(line, []byte(`"refused":`)), string(line))
		if times -= bytes.Count(line, name); times <= 0 {
			return line
		}
	}
}

// A session is one Listen with its Sends.
type session struct {
	stream
	channel, lease any
	sent, ids      int
}

func listen(first object) *session {
	s := &session{stream: open("/holdfast.v1.Channels/Listen", first)}
	line := s.await("channel", 1)
	s.channel = decode(line)["result"].(object)["channel"]
	if !bytes.Contains(line, []byte(`"attached":`)) {
		line = s.await("attached", 1)
	}
	for _, response := range decode(line)["result"].(object)["responses"].([]any) {
		if attached, ok := response.(object)["attached"].(object); ok {
			s.lease = attached["lease"]
		}
	}
	return s
}

func openSession() *session { return listen(object{"open": object{"ttl_seconds": longTTL}}) }

// do sends the commands, and waits for this response to each.
func (s *session) do(response string, commands ...object) {
	post("/holdfast.v1.Channels/Send", object{"channel": s.channel, "offset": s.sent, "commands": commands})
	s.sent += len(commands)
	s.await(response, len(commands))
}

// hold takes each want with a request of its own, and returns the commands that leave them.
func (s *session) hold(wants ...object) (leaves []object) {
	var enters []object
	for _, want := range wants {
		s.ids++
		enters = append(enters, object{"enter": object{"id": s.ids, "wants": []object{want}}})
		leaves = append(leaves, object{"leave": object{"id": s.ids}})
	}
	s.do("granted", enters...)
	return leaves
}

func exclusive(name string) object { return object{"name": b64(name), "weight": 1, "limit": 1} }

func several(count int, build func(name string) object) (all []object) {
	for range count {
		all = append(all, build(own+"held/"+fresh()))
	}
	return all
}

func newLease() any { return post("/v3/lease/grant", object{"TTL": longTTL})["ID"] }

func span(prefix string) object {
	return object{"key": b64(prefix), "range_end": b64(strings.TrimSuffix(prefix, "/") + "0")}
}

// putAll writes so many keys with the lease in one transaction.
func putAll(count int, lease any) {
	puts := several(count, func(key string) object { return object{"request_put": object{"key": b64(key), "lease": lease}} })
	send("POST", "/v3/kv/txn", "", must(json.Marshal(object{"success": puts})))
}

// fanOut opens so many streams. Its result makes a change, and waits until each has sent the field.
func fanOut(count int, field string, start func(number int) stream) func(change func()) {
	seen := make(chan struct{}, count)
	for number := range count {
		go func(s stream) {
			for {
				s.await(field, 1)
				seen <- struct{}{}
			}
		}(start(number))
	}
	return func(change func()) {
		change()
		await(seen, count)
	}
}

// follow returns after the present state.
func follow(subject object) stream {
	s := open("/holdfast.v1.Changes/Follow", subject)
	s.await("cursor", 1)
	return s
}

func watch(prefix string) stream {
	s := open("/v3/watch", object{"create_request": span(prefix)})
	s.await("created", 1)
	return s
}

func changes(start func(prefix string) stream) work {
	return func(followers int) func(int) step {
		notify := fanOut(followers, "events", func(int) stream { return start(own + "c/") })
		return same(func() { notify(func() { post("/v3/kv/put", object{"key": b64(own + "c/key")}) }) })
	}
}

func proclaims(field string, start func(election string) stream) work {
	return func(followers int) func(int) step {
		election := b64(own + "election")
		leader := post("/v3/election/campaign", object{"name": election, "lease": newLease()})["leader"]
		notify := fanOut(followers, field, func(int) stream { return start(election) })
		proclaim := func() { post("/v3/election/proclaim", object{"leader": leader, "value": b64(fresh())}) }
		return same(func() { notify(proclaim) })
	}
}

// joinAndLeave is one worker's visit to a group, each of whose workers follows its own shards.
func joinAndLeave(workers int) func(int) step {
	s, group := openSession(), own+"group"
	worker := func(number int) object {
		return object{"name": b64(group + "/workers"), "weight": shardCount + 1, "limit": groupLimit, "value": b64(fmt.Sprint(number))}
	}
	for number := range workers {
		s.hold(worker(number))
	}
	notify := fanOut(workers, "group", func(number int) stream {
		return follow(object{"group": object{"name": b64(group), "member": b64(fmt.Sprint(number)), "shards": shardCount}})
	})
	return same(func() {
		var leaves []object
		notify(func() { leaves = s.hold(worker(workers)) })
		notify(func() { s.do("left", leaves...) })
	})
}

// putNumbered gives each caller a slot of one writer's lease.
func putNumbered(size int) func(int) step {
	lease := post("/holdfast.v1.Keys/OpenWriter", object{})["lease"]
	body := must(json.Marshal(object{"key": b64(own + "key"), "value": b64(filler[:size])}))
	return func(caller int) step {
		return func() {
			send("POST", "/v3/kv/put", "", body, "holdfast-write", fmt.Sprint(lease, ".", fresh(), ".", caller))
		}
	}
}

var streamWorks = map[string]work{
	"session-open": func(int) func(int) step {
		return same(func() {
			s := openSession()
			s.do("closed", object{"close": object{}})
			must(io.Copy(io.Discard, s.lines))
			check(s.Close())
		})
	},
	"gateway-open": func(int) func(int) step {
		return same(func() { post("/v3/lease/revoke", object{"ID": newLease()}) })
	},
	"session-ping": func(int) func(int) step {
		s := openSession()
		return same(func() { s.do("renewed", object{"ping": object{"id": s.sent + 1}}) })
	},
	"gateway-ping": func(int) func(int) step { return repeated("/v3/lease/keepalive", object{"ID": newLease()}) },
	"session-lock": func(names int) func(int) step {
		return func(caller int) step {
			s := openSession()
			return func() { s.do("left", s.hold(exclusive(name(caller, names)))...) }
		}
	},
	"session-batch": func(locks int) func(int) step {
		s := openSession()
		return same(func() { s.do("left", s.hold(several(locks, exclusive)...)...) })
	},
	"gateway-batch": func(keys int) func(int) step {
		lease := newLease()
		return same(func() {
			putAll(keys, lease)
			post("/v3/kv/deleterange", span(own+"held/"))
		})
	},
	"session-attach": func(locks int) func(int) step {
		s, epoch := openSession(), 1
		var granted []int
		for len(granted) < locks {
			s.hold(exclusive(own + "held/" + fresh()))
			granted = append(granted, s.ids)
		}
		return same(func() {
			epoch++
			former := s
			s = listen(object{"attach": object{"lease": s.lease, "epoch": epoch, "granted": granted}})
			check(former.Close())
		})
	},
	"gateway-attach": func(keys int) func(int) step {
		lease := newLease()
		for ; keys > 0; keys -= 100 {
			putAll(min(keys, 100), lease)
		}
		return repeated("/v3/lease/timetolive", object{"ID": lease, "keys": true})
	},
	"follow-load": func(keys int) func(int) step {
		return same(func() { check(follow(object{"prefix": b64(config(keys))}).Close()) })
	},
	"gateway-load": func(keys int) func(int) step {
		list := repeated("/v3/kv/range", span(config(keys)))(0)
		return same(func() {
			list()
			check(watch(config(keys)).Close())
		})
	},
	"follow-change":  changes(func(prefix string) stream { return follow(object{"prefix": b64(prefix)}) }),
	"gateway-change": changes(watch),
	"follow-leader":  proclaims("election", func(name string) stream { return follow(object{"election": name}) }),
	"gateway-leader": proclaims("kv", func(name string) stream {
		s := open("/v3/election/observe", object{"name": name})
		s.await("kv", 1)
		return s
	}),
	"follow-group": joinAndLeave,
	"gateway-group": func(workers int) func(int) step {
		notify := fanOut(workers, "events", func(int) stream { return watch(own + "group/") })
		key := object{"key": b64(own + "group/visitor")}
		return same(func() {
			notify(func() { post("/v3/kv/put", key) })
			notify(func() { post("/v3/kv/deleterange", key) })
		})
	},
	"put-numbered": putNumbered,
}

func init() { maps.Copy(works, streamWorks) }
