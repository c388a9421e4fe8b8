package holdfast

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
)

// lines passes on what a text handler writes, one record at a time.
type lines chan string

func (l lines) Write(line []byte) (int, error) {
	l <- string(line)
	return len(line), nil
}

func (l lines) warnings() *slog.Logger {
	return slog.New(slog.NewTextHandler(l, &slog.HandlerOptions{Level: slog.LevelWarn}))
}

func TestTheHookReceivesTheCallersContextAndEventsOfItsOwn(t *testing.T) {
	type key struct{}
	var seen []string
	config := patient
	config.OnLock = func(ctx context.Context, e *LockEvent) {
		seen = append(seen, fmt.Sprintf("%v %s %s %q %s", ctx.Value(key{}), e.Phase, e.Names, e.Label, e.Outcome))
		e.Names[0], e.Label = "changed", e.Label+"+"
	}
	hf := startMember(t, nil).connect(t, config)
	h, err := hf.All(hf.Lock("a"), hf.Lock("b").Label("l")).Acquire(context.WithValue(t.Context(), key{}, 7))
	is(t, err, nil)
	is(t, h.Release(), nil)
	is(t, h.Release(), nil)
	want := []string{`7 requested [a b] "l" `, `7 waited [a b] "l+" granted`, `7 held [a b] "l+" released`}
	if !slices.Equal(seen, want) {
		t.Fatalf("the events are %q", seen)
	}
}

func TestAHookThatFailsChangesNoLabelAndIsLoggedOnce(t *testing.T) {
	for _, fail := range []func(*LockEvent){
		func(e *LockEvent) { e.Label = "other"; panic("broken") },
		func(e *LockEvent) { e.Label = strings.Repeat("x", maxLabelBytes+1) },
		func(e *LockEvent) { e.Label = "\xff" },
	} {
		logged, config := make(lines, 16), patient
		config.Logger, config.OnLock = logged.warnings(), func(_ context.Context, e *LockEvent) { fail(e) }
		hf := startMember(t, nil).connect(t, config)
		for range 2 {
			is(t, hf.Lock("a").Label("own").Do(t.Context(), func(_ context.Context, h *Held) error {
				if h.lock.label != "own" {
					t.Errorf("the label is %q", h.lock.label)
				}
				return nil
			}), nil)
		}
		hf.session.events.warn("end", "")
		if first, second := <-logged, <-logged; !strings.Contains(first, "event=hook") || !strings.Contains(second, "event=end") {
			t.Fatal(first, second)
		}
	}
}

func TestWorkDoesNotBeginIfTheLockIsLostDuringTheHook(t *testing.T) {
	m, logged, config := startMember(t, nil), make(lines, 16), patient
	var last *LockEvent
	config.Logger = logged.warnings()
	config.OnLock = func(_ context.Context, e *LockEvent) {
		if last = e; e.Phase == PhaseWaited {
			m.send(field(9, 0x08, 1))
			<-logged
		}
	}
	is(t, m.connect(t, config).Lock("a").Do(t.Context(), nil), ErrLost)
	if is(t, last.Err, ErrLost); last.Phase != PhaseHeld || last.Outcome != OutcomeLost {
		t.Fatalf("the last event is %+v", last)
	}
	eventually(t, func() bool { return m.leaves.Load() == 1 })
}

func TestTheWarningOfAHolderNamesItsCallSite(t *testing.T) {
	m, logged, config := startMember(t, nil), make(lines, 16), patient
	config.Logger = logged.warnings()
	lock := m.connect(t, config).Lock("a").Label("x\ny")
	check := func(id byte) {
		m.send([]byte{0x82, 0x01, 5, 0x08, id, 0x12, 1, 'a'})
		line := <-logged
		for _, want := range []string{"event=blocking", `label="x\ny"`, t.Name() + " (", "hook_test.go:"} {
			if !strings.Contains(line, want) {
				t.Errorf("%s lacks %s", line, want)
			}
		}
	}
	is(t, lock.Do(t.Context(), func(context.Context, *Held) error { check(1); return nil }), nil)
	h, err := lock.Acquire(t.Context())
	is(t, err, nil)
	defer h.Release()
	check(2)
}
