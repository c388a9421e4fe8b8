package holdfast

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

// tests/clients in the repository runs the client against real members. These tests cover what is particular to
// Go: panics, contexts, goroutines and data races.

// A member grants every request at once. Request ids must stay below 16,384.
type member struct {
	*httptest.Server
	// others answers the calls that ServeHTTP does not.
	others                                         http.HandlerFunc
	leaves, closes, probes, openedWriters, revokes atomic.Int64
	// Without a quorum, probes get no answer. Without writers, it is a member of 0.9.0.
	lacksQuorum, hasWriters atomic.Bool
	mu                      sync.Mutex
	stream                  http.ResponseWriter
}

func field(number byte, content ...byte) []byte {
	return append([]byte{number<<3 | 2, byte(len(content))}, content...)
}

func frame(message []byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)
}

func startMember(t *testing.T, others http.HandlerFunc) *member {
	m := &member{others: others}
	m.Server = httptest.NewUnstartedServer(m)
	m.Config.Protocols = new(http.Protocols)
	m.Config.Protocols.SetUnencryptedHTTP2(true)
	m.Start()
	t.Cleanup(m.Close)
	return m
}

func (m *member) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "application/grpc")
	if r.Header.Get("Holdfast-Cluster") == "?" {
		w.Header().Set("Holdfast-Cluster", "1-1")
		w.Header().Set("Grpc-Status", "9")
		return
	}
	switch r.URL.Path {
	case wire.SessionMethod:
		m.serveSession(w, r)
	case wire.RangeMethod:
		if m.probes.Add(1); m.lacksQuorum.Load() {
			<-r.Context().Done()
		} else {
			answer(w, nil)
		}
	case wire.OpenWriterMethod:
		if m.openedWriters.Add(1); m.hasWriters.Load() {
			answer(w, []byte{0x08, 9, 0x10, 127})
		} else {
			refuse(w, "12", "unknown method OpenWriter for service holdfast.v1.Keys")
		}
	case wire.LeaseRevokeMethod:
		m.revokes.Add(1)
		answer(w, nil)
	default:
		m.others(w, r)
	}
}

func (m *member) serveSession(w http.ResponseWriter, r *http.Request) {
	m.mu.Lock()
	m.stream = w
	m.mu.Unlock()
	defer func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		if m.stream == w {
			m.stream = httptest.NewRecorder()
		}
	}()
	for head := make([]byte, 5); ; {
		if _, err := io.ReadFull(r.Body, head); err != nil {
			return
		}
		request := make([]byte, binary.BigEndian.Uint32(head[1:]))
		if _, err := io.ReadFull(r.Body, request); err != nil {
			return
		}
		switch request[0] >> 3 {
		case 1, 2: // Open or Attach, answered with lease 7 and a TTL of 127 s
			m.send(field(1, 0x08, 7, 0x18, 127))
		case 3:
			m.send(field(2, request[2:]...))
		case 4: // Enter, answered with its id and token 5
			id, _ := binary.Uvarint(request[3:])
			m.send(field(4, binary.AppendUvarint([]byte{0x10, 5, 0x08}, id)...))
		case 5:
			m.leaves.Add(1)
		case 6: // Relax, whose id and name have the numbers of Relaxed
			m.send(field(7, request[2:]...))
		case 7:
			m.closes.Add(1)
			m.send(field(11))
		}
	}
}

func (m *member) send(message []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.stream.Write(frame(message))
	m.stream.(http.Flusher).Flush()
}

func (m *member) connect(t *testing.T, config Config) *Client {
	config.Endpoints, config.TTL = []string{m.URL}, 127*time.Second
	hf, err := Connect(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { hf.Close() })
	return hf
}

var patient = Config{Timeout: time.Minute}

func answer(w http.ResponseWriter, message []byte) {
	w.Header().Set("Holdfast-Fence-Checked", "1")
	w.Header().Set("Trailer", "Grpc-Status")
	w.Write(frame(message))
	w.Header().Set("Grpc-Status", "0")
}

func refuse(w http.ResponseWriter, code, message string) {
	w.Header().Set("Grpc-Status", code)
	w.Header().Set("Grpc-Message", message)
}

func is(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("got %v, want %v", err, want)
	}
}

func eventually(t *testing.T, condition func() bool) {
	t.Helper()
	for start := time.Now(); !condition(); time.Sleep(time.Millisecond) {
		if time.Since(start) > time.Minute {
			stacks := make([]byte, 1<<16)
			t.Fatalf("waited in vain:\n%s", stacks[:runtime.Stack(stacks, true)])
		}
	}
}

func TestAPanicInTheWorkReleases(t *testing.T) {
	m := startMember(t, nil)
	hf := m.connect(t, patient)
	defer func() {
		if value := recover(); value != "broken" {
			t.Fatalf("recovered %v", value)
		}
		eventually(t, func() bool { return m.leaves.Load() == 1 })
	}()
	hf.Lock("a").Do(t.Context(), func(context.Context, *Held) error { panic("broken") })
}

func TestALossIsTheCauseOfTheContextAndJoinsTheErrorOfTheWork(t *testing.T) {
	m := startMember(t, nil)
	err := m.connect(t, patient).Lock("a").Do(t.Context(), func(ctx context.Context, h *Held) error {
		derived, cancel := context.WithCancel(ctx)
		defer cancel()
		m.send(field(9, 0x08, 1, 0x1a, 1, 'x'))
		<-derived.Done()
		is(t, context.Cause(derived), ErrLost)
		is(t, ctx.Err(), context.Canceled)
		return io.ErrShortWrite
	})
	is(t, err, io.ErrShortWrite)
	if lost := new(LostError); !errors.As(err, &lost) || *lost != (LostError{Name: "a", Reason: "x"}) {
		t.Fatal(err)
	}
}

func TestAnAcquiredLockOutlivesTheContextOfItsWait(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	h, err := startMember(t, nil).connect(t, patient).Lock("a").Acquire(ctx)
	cancel()
	is(t, errors.Join(err, h.Context().Err(), h.Release(), h.Release()), nil)
	is(t, context.Cause(h.Context()), ErrReleased)
	is(t, h.Put(t.Context(), "k", "v"), ErrStale)
	is(t, h.Downgrade(t.Context()), ErrReleased)
}

func TestCloseDoesNotRevokeALeaseUnderRunningWork(t *testing.T) {
	m := startMember(t, nil)
	hf := m.connect(t, Config{Grace: time.Millisecond, Timeout: time.Minute})
	// Only Close is meant to run out of time.
	hf.config.Timeout = 50 * time.Millisecond
	is(t, hf.Lock("a").Do(t.Context(), func(ctx context.Context, _ *Held) error {
		if err := hf.Close(); err == nil || m.closes.Load()+m.leaves.Load() != 0 {
			t.Fatalf("Close has returned %v", err)
		}
		return ctx.Err()
	}), ErrClosed)
}

func TestCloseAmidAllKindsOfCallsLeavesNoGoroutine(t *testing.T) {
	m := startMember(t, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == wire.FollowMethod {
			w.Write(frame(shardsOf(0, 1, 2)))
			w.(http.Flusher).Flush()
		}
		<-r.Context().Done()
	})
	before := runtime.NumGoroutine()
	hf := m.connect(t, patient)
	var working atomic.Int64
	work := func(ctx context.Context, _ *Held) error { working.Add(1); <-ctx.Done(); return nil }
	calls := []func(context.Context) error{
		func(ctx context.Context) error { return hf.Election("e", "v").Lead(ctx, work) },
		func(ctx context.Context) error {
			shard := func(ctx context.Context, _ int, h *Held) error { return work(ctx, h) }
			return hf.Group("g", "m").Shards(ctx, 3, shard)
		},
		func(ctx context.Context) (err error) {
			for _, err = range hf.Observe(ctx, "e") {
			}
			return err
		},
	}
	for range 8 {
		calls = append(calls, func(ctx context.Context) (err error) {
			for i := 0; i < 200 && (err == nil || err == context.Canceled); i++ {
				ctx, cancel := context.WithCancel(ctx)
				go cancel()
				err = hf.Lock("a").Do(ctx, func(ctx context.Context, _ *Held) error { return ctx.Err() })
			}
			return hf.Lock("a").Do(ctx, func(ctx context.Context, _ *Held) error { <-ctx.Done(); return nil })
		})
	}
	results := make(chan error, len(calls))
	for _, call := range calls {
		go func() { results <- call(context.Background()) }()
	}
	eventually(t, func() bool { return working.Load() == 4 && m.leaves.Load() > 0 })
	is(t, hf.Close(), nil)
	for range calls {
		is(t, <-results, ErrClosed)
	}
	eventually(t, func() bool { return runtime.NumGoroutine() <= before })
}

func TestWithoutNumbersOnlyReadsAreRepeatedAfterAnUnknownOutcome(t *testing.T) {
	var calls atomic.Int64
	m := startMember(t, func(w http.ResponseWriter, _ *http.Request) {
		switch calls.Add(1) {
		case 1, 4:
			refuse(w, "14", "etcdserver: request timed out")
		case 2:
			refuse(w, "14", "etcdserver: no leader")
		case 3, 5:
			answer(w, nil)
		default:
			refuse(w, "9", "holdfast: stale%20fencing token")
		}
	})
	is(t, m.connect(t, patient).Lock("a").Do(t.Context(), func(ctx context.Context, h *Held) error {
		is(t, h.Put(ctx, "k", "v"), ErrUnavailable)
		is(t, h.Put(ctx, "k", "v"), nil)
		_, _, err := h.Get(ctx, "k")
		is(t, err, nil)
		is(t, h.Put(ctx, "k", "v"), ErrStale)
		return nil
	}), ErrLost)
}

func TestADowngradeChangesTheFence(t *testing.T) {
	fences := make(chan string, 1)
	m := startMember(t, func(w http.ResponseWriter, r *http.Request) {
		fences <- r.Header.Get("Holdfast-Fence") + "|" + r.Header.Get("Holdfast-Fence-Shared")
		answer(w, nil)
	})
	is(t, m.connect(t, patient).Lock("a").Do(t.Context(), func(ctx context.Context, h *Held) error {
		for _, want := range []string{"a=5|", "|a=5"} {
			is(t, h.Put(ctx, "k", "v"), nil)
			if got := <-fences; got != want {
				t.Fatalf("the fences are %q, want %q", got, want)
			}
			is(t, h.Downgrade(ctx), nil)
		}
		is(t, h.Proclaim(ctx, "v"), ErrInvalid)
		m.send(field(9, 0x08, 1))
		<-ctx.Done()
		is(t, h.Downgrade(t.Context()), ErrLost)
		return nil
	}), ErrLost)
}

func TestWrongArgumentsAreInvalid(t *testing.T) {
	hf := startMember(t, nil).connect(t, patient)
	for _, lock := range []Lock{
		{},
		hf.Lock(""),
		hf.Lock(strings.Repeat("a", maxRequestBytes+1)),
		hf.Lock("a").Weight(2),
		hf.Lock("a").Label("\xff"),
		hf.All(hf.Lock("a").Label(strings.Repeat("a", maxLabelBytes+1))),
		hf.Semaphore("a", -1),
		hf.Semaphore("a", 3).Weight(0),
		hf.All(),
		hf.All(hf.Lock("a"), hf.Semaphore("b", 0)),
		hf.All(hf.Lock("a"), hf.ReadLock("a")),
	} {
		_, err := lock.Acquire(t.Context())
		is(t, err, ErrInvalid)
	}
	is(t, hf.Group("g", "").Shards(t.Context(), 1, nil), ErrInvalid)
	is(t, hf.Group("g", "m").Shards(t.Context(), 0, nil), ErrInvalid)
}

func TestAWrongConfigIsInvalidAndShowsNoPassword(t *testing.T) {
	endpoints := []string{startMember(t, nil).Listener.Addr().String()}
	t.Setenv("ETCDCTL_ENDPOINTS", endpoints[0])
	t.Setenv("ETCDCTL_DIAL_TIMEOUT", "soon")
	t.Setenv("ETCDCTL_USER", "app:secret")
	for _, config := range []Config{
		FromEnv(),
		{Endpoints: []string{"ftp://" + endpoints[0]}},
		{Endpoints: []string{"http://app:secret@" + endpoints[0]}},
		{Endpoints: []string{endpoints[0] + "/v3"}},
		{Endpoints: endpoints, CACert: t.TempDir() + "/missing"},
		{Endpoints: endpoints, Cert: "without-key"},
		{Endpoints: endpoints, User: "app"},
		{Endpoints: endpoints, TTL: 10},
		{Endpoints: endpoints, Grace: 6 * time.Second},
	} {
		_, err := Connect(t.Context(), config)
		is(t, err, ErrInvalid)
		text := fmt.Sprintf("%v %#v", config, &config)
		if strings.Contains(err.Error(), "secret") || config.User != "" && strings.Contains(text, "secret") {
			t.Fatal(err, text)
		}
	}
}
