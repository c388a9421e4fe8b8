package holdfast

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// A write is an attempt that waits at a member until it gets a handler for its response.
type write struct {
	member int
	ticket string
	answer chan func(http.ResponseWriter)
}

type cluster struct {
	*testing.T
	members []*member
	writes  chan write
	hf      *Client
}

// startCluster connects a client to the first of the members.
func startCluster(t *testing.T, size int, hasWriters bool) *cluster {
	c := &cluster{T: t, writes: make(chan write, 100)}
	config := Config{ListedOrder: true, Timeout: time.Minute, TTL: 127 * time.Second, Logger: slog.New(slog.DiscardHandler)}
	for number := range size {
		m := startMember(t, func(w http.ResponseWriter, r *http.Request) {
			arrived := write{number, r.Header.Get("Holdfast-Write"), make(chan func(http.ResponseWriter), 1)}
			c.writes <- arrived
			select {
			case answer := <-arrived.answer:
				answer(w)
			case <-r.Context().Done():
			}
		})
		m.hasWriters.Store(hasWriters)
		c.members, config.Endpoints = append(c.members, m), append(config.Endpoints, m.URL)
	}
	var err error
	if c.hf, err = Connect(t.Context(), config); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.hf.Close() })
	return c
}

func (c *cluster) put(ctx context.Context) <-chan error {
	result := make(chan error, 1)
	go func() { result <- c.hf.Put(ctx, "k", "v") }()
	return result
}

func (c *cluster) expect(ticket string) write {
	c.Helper()
	next := <-c.writes
	if next.ticket != ticket {
		c.Fatalf("the write has the ticket %q, want %q", next.ticket, ticket)
	}
	return next
}

func (w write) succeed() { w.answer <- func(to http.ResponseWriter) { answer(to, nil) } }

func (w write) fail(code string, metadata ...string) {
	w.answer <- func(to http.ResponseWriter) {
		for pair := range slices.Chunk(metadata, 2) {
			to.Header().Set(pair[0], pair[1])
		}
		refuse(to, code, "scripted")
	}
}

func TestAWriteAndTheSessionLeaveAMemberThatHasStalled(t *testing.T) {
	c := startCluster(t, 3, true)
	result := c.put(t.Context())
	stalled := c.expect("9.1.0.0")
	c.members[stalled.member].lacksQuorum.Store(true)
	moved := c.expect("9.1.0.0")
	moved.succeed()
	is(t, <-result, nil)
	if moved.member == stalled.member {
		t.Fatal("the write has stayed")
	}
	eventually(t, func() bool {
		status := c.hf.Status()
		return status.Connected && status.Endpoint != c.members[stalled.member].URL
	})

	// The member that has stalled gets no turn before both others have had theirs.
	c.members[stalled.member].lacksQuorum.Store(false)
	result = c.put(t.Context())
	var tried []int
	for range 2 {
		next := c.expect("9.2.0.0")
		tried = append(tried, next.member)
		next.fail("14")
	}
	c.expect("9.2.0.0").succeed()
	if is(t, <-result, nil); slices.Contains(tried, stalled.member) {
		t.Fatalf("the members %v were tried first", tried)
	}
}

func TestASlowMemberGetsProbesButNoRepetition(t *testing.T) {
	c := startCluster(t, 3, true)
	result := c.put(t.Context())
	slow := c.expect("9.1.0.0")
	// Only the own member can pass, however long its probe takes.
	for number, m := range c.members {
		m.lacksQuorum.Store(number != slow.member)
	}
	before := c.members[slow.member].probes.Load()
	eventually(t, func() bool { return c.members[slow.member].probes.Load() >= before+2 })
	slow.succeed()
	if is(t, <-result, nil); len(c.writes) != 0 {
		t.Fatal("the write was repeated")
	}
}

func TestAWriteWithoutANumberWaitsAtAMemberThatHasStalled(t *testing.T) {
	c := startCluster(t, 3, false)
	result := c.put(t.Context())
	stalled := c.expect("")
	c.members[stalled.member].lacksQuorum.Store(true)
	eventually(t, func() bool { return c.hf.Status().Endpoint != c.members[stalled.member].URL })
	stalled.succeed()
	if is(t, <-result, nil); len(c.writes) != 0 {
		t.Fatal("the write was repeated")
	}
}

func TestBehindAProxyACopyMayAnswerForAWrite(t *testing.T) {
	c := startCluster(t, 1, true)
	result := c.put(t.Context())
	c.expect("9.1.0.0")
	c.expect("9.1.0.0").succeed()
	is(t, <-result, nil)
}

func TestEachEndOfAnAttemptHasItsConsequenceForTheTicket(t *testing.T) {
	const reason, final = "Holdfast-Reason", "Holdfast-Write-Final"
	c := startCluster(t, 3, true)
	for _, m := range c.members {
		// No check can move a write.
		m.lacksQuorum.Store(true)
	}
	result := c.put(t.Context())
	c.expect("9.1.0.0").fail("14")
	c.expect("9.1.0.0").fail("10", reason, "WRITE_OVERTAKEN")
	c.expect("9.2.0.0").fail("9", reason, "WRITE_FORGOTTEN")
	c.expect("9.3.0.0").fail("14")
	c.expect("9.3.0.0").fail("7", final, "1")
	is(t, <-result, ErrDenied)

	for i, end := range [][]string{{"7"}, {"9", reason, "WRITE_FORGOTTEN"}} {
		result = c.put(t.Context())
		ticket := []string{"9.4.0.0", "9.5.0.4"}[i]
		c.expect(ticket).fail("14")
		c.expect(ticket).fail(end[0], end[1:]...)
		is(t, <-result, ErrOutcomeUnknown)
	}

	ctx, cancel := context.WithCancel(t.Context())
	cancelled := c.put(ctx)
	c.expect("9.6.0.5")
	result = c.put(t.Context())
	c.expect("9.7.1.5").succeed()
	is(t, <-result, nil)
	cancel()
	is(t, <-cancelled, context.Canceled)
	result = c.put(t.Context())
	c.expect("9.8.0.6").succeed()
	is(t, <-result, nil)

	is(t, c.hf.Close(), nil)
	var opened, revoked int64
	for _, m := range c.members {
		opened, revoked = opened+m.openedWriters.Load(), revoked+m.revokes.Load()
	}
	if opened != 3 || revoked != 1 {
		t.Fatalf("the lease was opened %d times and revoked %d times", opened, revoked)
	}
}

func TestALossLeavesTheOutcomeOfAFencedWriteUnknown(t *testing.T) {
	c := startCluster(t, 1, true)
	is(t, c.hf.Lock("a").Do(t.Context(), func(ctx context.Context, h *Held) error {
		go func() {
			<-c.writes
			c.members[0].send(field(9, 0x08, 1))
		}()
		err := h.Put(ctx, "k", "v")
		is(t, err, ErrOutcomeUnknown)
		is(t, err, context.Canceled)
		return nil
	}), ErrLost)
}

func TestALeaderLoopOutlastsOnlyTheErrorOfAnOutage(t *testing.T) {
	results := []error{fmt.Errorf("saving: %w", ErrOutcomeUnknown), io.EOF}
	err := startCluster(t, 1, true).hf.Election("e", "v").Lead(t.Context(), func(context.Context, *Held) error {
		next := results[0]
		results = results[1:]
		return next
	})
	is(t, err, io.EOF)
}

func TestOnlyATryAwaitsItsReleaseAndNeverFailsForIt(t *testing.T) {
	m := startMember(t, nil)
	hf := m.connect(t, patient)
	nothing := func(context.Context, *Held) error { return nil }
	var isConfirmed atomic.Bool
	var confirming sync.WaitGroup
	confirming.Add(1)
	go func() {
		defer confirming.Done()
		eventually(t, func() bool { return m.leaves.Load() == 1 })
		isConfirmed.Store(true)
		m.send(field(10, 0x08, 1))
	}()
	if is(t, hf.Lock("a").Try().Do(t.Context(), nothing), nil); !isConfirmed.Load() {
		t.Error("the try has returned before its release")
	}
	confirming.Wait()
	// The member confirms no further release.
	is(t, errors.Join(hf.Lock("a").Do(t.Context(), nothing), hf.Lock("a").Try().Do(t.Context(), nothing)), nil)
}
