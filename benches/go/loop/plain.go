// The works that need no library: Holdfast's HTTP API, etcd's JSON gateway, and whole processes.
package main

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"time"
)

type object = map[string]any

var web = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 128, DisableCompression: true, TLSClientConfig: trust()}}

var token = sync.OnceValue(func() string {
	if user == "" {
		return ""
	}
	body := must(json.Marshal(object{"name": user, "password": password}))
	return decode(send("POST", "/v3/auth/authenticate", "", body))["token"].(string)
})

// send reads the whole response, and returns its beginning. Further headers are pairs of a name and a value.
func send(method, path, token string, body []byte, headers ...string) []byte {
	request := must(http.NewRequest(method, endpoints[0]+path, bytes.NewReader(body)))
	request.Header.Set("Content-Type", "application/json")
	for ; len(headers) > 0; headers = headers[2:] {
		request.Header.Set(headers[0], headers[1])
	}
	if token != "" {
		request.Header.Set("Authorization", token)
	}
	response := must(web.Do(request))
	defer response.Body.Close()
	text := must(io.ReadAll(io.LimitReader(response.Body, 4096)))
	must(io.Copy(io.Discard, response.Body))
	require(response.StatusCode == http.StatusOK, path, ": ", string(text))
	return text
}

func decode(text []byte) (fields object) {
	check(json.Unmarshal(text, &fields))
	return fields
}

func post(path string, fields object) object {
	return decode(send("POST", path, token(), must(json.Marshal(fields))))
}

// repeated sends a body that is encoded only once.
func repeated(path string, fields object) func(int) step {
	body := must(json.Marshal(fields))
	return same(func() { send("POST", path, token(), body) })
}

func b64(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }

// acquire takes and releases a lock of Holdfast's HTTP API.
func acquire(terms func(caller, size int) object) work {
	return func(size int) func(int) step {
		return func(caller int) step {
			return func() {
				request := terms(caller, size)
				request["wait_seconds"] = 60
				if label != "" {
					request["label"] = label
				}
				grant := post("/v1/locks/acquire", request)
				release := object{"handle": grant["handle"]}
				if request["once"] != nil {
					release["result"] = "succeeded"
				}
				post("/v1/locks/release", release)
			}
		}
	}
}

// gateway runs work under a lock of etcd's Lock service. Each caller has a standing lease.
func gateway(before func() string, work func(key string)) work {
	return func(names int) func(int) step {
		return func(caller int) step {
			lock := object{"name": b64(name(caller, names)), "lease": post("/v3/lease/grant", object{"TTL": 900})["ID"]}
			return func() {
				key := before()
				held := post("/v3/lock/lock", lock)
				work(key)
				post("/v3/lock/unlock", object{"key": held["key"]})
			}
		}
	}
}

func readRecord() string {
	key := b64(own + "once/" + fresh())
	post("/v3/kv/range", object{"key": key})
	return key
}

func writeRecord(key string) {
	post("/v3/kv/range", object{"key": key})
	post("/v3/kv/put", object{"key": key, "value": b64(filler[:100])})
	post("/v3/kv/put", object{"key": key, "value": b64(filler[:130])})
}

// command runs the words in $COMMAND, and reports the usage of these processes instead of its own. Linux counts a
// process at least as large as its parent, so this is not left to the harness.
func command(names int) func(int) step {
	moreFields = func() string {
		var used syscall.Rusage
		check(syscall.Getrusage(syscall.RUSAGE_CHILDREN, &used))
		return fmt.Sprint("cpu=", time.Duration(used.Utime.Nano()+used.Stime.Nano()).Seconds(), " mib=", float64(used.Maxrss)/1024)
	}
	return func(caller int) step {
		return func() {
			line := strings.NewReplacer("{name}", name(caller, names), "{fresh}", fresh()).Replace(os.Getenv("COMMAND"))
			words := strings.Split(line, "\n")
			var errors strings.Builder
			process := exec.Command(words[0], words[1:]...)
			process.Stderr = &errors
			err := process.Run()
			require(err == nil, words, ": ", err, ": ", errors.String())
		}
	}
}

var works = map[string]work{
	"lock":      acquire(func(caller, names int) object { return object{"name": name(caller, names)} }),
	"semaphore": acquire(func(_, limit int) object { return object{"name": own + "permits", "limit": limit} }),
	"read-write": acquire(func(caller, writeEvery int) object {
		return object{"name": own + "rw", "shared": caller%writeEvery > 0}
	}),
	"once":         acquire(func(caller, names int) object { return object{"name": name(caller, names), "once": fresh()} }),
	"gateway-lock": gateway(func() string { return "" }, func(string) {}),
	"gateway-once": gateway(readRecord, writeRecord),
	"gateway-put": func(size int) func(int) step {
		return repeated("/v3/kv/put", object{"key": b64(own + "key"), "value": b64(filler[:size])})
	},
	"gateway-get": func(size int) func(int) step {
		post("/v3/kv/put", object{"key": b64(own + "key"), "value": b64(filler[:size])})
		return repeated("/v3/kv/range", object{"key": b64(own + "key")})
	},
	// $CALL is a path to get, or a path and a body to post.
	"call": func(int) func(int) step {
		if path, body, isPost := strings.Cut(os.Getenv("CALL"), " "); isPost {
			return repeated(path, decode([]byte(body)))
		}
		return same(func() { send("GET", os.Getenv("CALL"), token(), nil) })
	},
	"command": command,
}
