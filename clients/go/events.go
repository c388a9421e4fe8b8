package holdfast

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"time"
)

const (
	// While a handler is blocked, further events are dropped.
	maxUnlogged  = 16384
	flushTimeout = 500 * time.Millisecond
)

// events passes records to the application's logger, on a goroutine that nothing waits for.
type events struct {
	// logger is that of the Config. It may be nil.
	logger *slog.Logger

	mu       sync.Mutex
	unlogged []slog.Record
	// drained is closed when the goroutine has ended, and nil while none runs.
	drained chan struct{}
}

// note logs only if the Config has a logger.
func (e *events) note(level slog.Level, event, text string, attributes ...any) {
	if e.logger != nil {
		e.report(level, event, text, attributes...)
	}
}

func (e *events) warn(event, text string, attributes ...any) {
	e.report(slog.LevelWarn, event, text, attributes...)
}

// report never blocks.
func (e *events) report(level slog.Level, event, text string, attributes ...any) {
	record := slog.NewRecord(time.Now(), level, "holdfast: "+text, 0)
	record.Add(append([]any{"event", event}, attributes...)...)
	e.mu.Lock()
	defer e.mu.Unlock()
	if len(e.unlogged) < maxUnlogged {
		e.unlogged = append(e.unlogged, record)
	}
	if e.drained == nil {
		e.drained = make(chan struct{})
		go e.drain()
	}
}

func (e *events) drain() {
	for ctx := context.Background(); ; {
		e.mu.Lock()
		records := e.unlogged
		if e.unlogged = nil; records == nil {
			close(e.drained)
			e.drained = nil
			e.mu.Unlock()
			return
		}
		e.mu.Unlock()
		handler := cmp.Or(e.logger, slog.Default()).Handler()
		for _, record := range records {
			if handler.Enabled(ctx, record.Level) {
				// As in slog.Logger, nothing can report a failure to log.
				_ = handler.Handle(ctx, record)
			}
		}
	}
}

// flush gives the handler a moment before the process ends.
func (e *events) flush() {
	e.mu.Lock()
	drained := e.drained
	e.mu.Unlock()
	if drained != nil {
		select {
		case <-drained:
		case <-time.After(flushTimeout):
		}
	}
}
