package holdfast

import (
	"context"
	"io"
	"net/http"
	"strings"
	"testing"

	"holdfast.invalid/holdfast/internal/wire"
)

// shardsOf returns a FollowResponse that ends an update of a group.
func shardsOf(shards ...byte) []byte {
	return field(7, field(3, shards...)...)
}

func TestAWorkerRunsTheShardsThatItsMemberAssigns(t *testing.T) {
	updates := make(chan []byte)
	m := startMember(t, func(w http.ResponseWriter, r *http.Request) {
		for r.URL.Path == wire.FollowMethod {
			select {
			case update := <-updates:
				w.Write(frame(update))
				w.(http.Flusher).Flush()
			case <-r.Context().Done():
				return
			}
		}
	})
	started, stopped, results, ended := make(chan int), make(chan int, 8), make(chan error), make(chan error)
	group := m.connect(t, patient).Group("g", "m")
	go func() {
		ended <- group.Shards(t.Context(), 4, func(ctx context.Context, shard int, _ *Held) error {
			started <- shard
			select {
			case <-ctx.Done():
				stopped <- shard
				return nil
			case err := <-results:
				return err
			}
		})
	}()
	expect := func(events chan int, want int) {
		t.Helper()
		if got := <-events; got != want {
			t.Fatalf("it is shard %d, want %d", got, want)
		}
	}
	updates <- shardsOf(0)
	expect(started, 0)
	// A sign of life and the first part of an update change nothing.
	updates <- nil
	updates <- append(field(7), 0x18, 1)
	updates <- shardsOf(0, 3)
	expect(started, 3)
	updates <- shardsOf(3)
	expect(stopped, 0)
	for _, result := range []error{nil, ErrUnavailable} {
		results <- result
		expect(started, 3)
	}
	results <- io.EOF
	if is(t, <-ended, io.EOF); len(stopped) != 0 {
		t.Fatalf("shard %d was stopped", <-stopped)
	}
}

func TestShardsNameTheReleaseThatTheyNeed(t *testing.T) {
	m := startMember(t, func(w http.ResponseWriter, _ *http.Request) { refuse(w, "12", "unknown service holdfast.v1.Changes") })
	err := m.connect(t, patient).Group("g", "m").Shards(t.Context(), 4, nil)
	if is(t, err, ErrUnsupported); !strings.Contains(err.Error(), "0.10.0") {
		t.Fatal(err)
	}
}
