package holdfast

import (
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/clock"
	"holdfast.invalid/holdfast/internal/defect"
)

const (
	// correctionInterval bounds the time until a suspension is noticed.
	correctionInterval = 250 * time.Millisecond
	// The two clocks are read one after the other, so their distance varies slightly.
	maxClockNoise = time.Millisecond
)

// libraryTime is the clock of the session, which also runs during a suspension.
func libraryTime() time.Duration {
	return clock.Now() + defect.Jumped()
}

// An alarm calls a function at a libraryTime. A correction may repeat the call.
//
// Go's timers stand still during a suspension, and need a correction afterwards. One goroutine watches for that in the
// whole process, because it would cost an idle session more than its renewals do.
type alarm struct{ timer *time.Timer }

var alarms = struct {
	sync.Mutex
	dueAt map[alarm]time.Duration
	// endWatch is nil while dueAt is empty.
	endWatch chan struct{}
}{dueAt: map[alarm]time.Duration{}}

// startAlarm returns an alarm that rings at once.
func startAlarm(ring func()) alarm {
	return alarm{time.AfterFunc(0, ring)}
}

func (a alarm) set(at time.Duration) {
	alarms.Lock()
	defer alarms.Unlock()
	alarms.dueAt[a] = at
	a.timer.Reset(at - libraryTime())
	if alarms.endWatch == nil {
		alarms.endWatch = make(chan struct{})
		go watchForSuspensions(alarms.endWatch)
	}
}

func (a alarm) stop() {
	alarms.Lock()
	defer alarms.Unlock()
	delete(alarms.dueAt, a)
	a.timer.Stop()
	if len(alarms.dueAt) == 0 && alarms.endWatch != nil {
		close(alarms.endWatch)
		alarms.endWatch = nil
	}
}

func watchForSuspensions(end <-chan struct{}) {
	began := time.Now()
	var correctedLead time.Duration
	for isFirst := true; ; isFirst = false {
		select {
		case <-time.After(correctionInterval):
		case <-end:
			return
		}
		lead := libraryTime() - time.Since(began)
		// The first correction covers a suspension before this goroutine has started.
		if isFirst || (lead-correctedLead).Abs() > maxClockNoise {
			correctedLead = lead
			correctAlarms()
		}
	}
}

func correctAlarms() {
	alarms.Lock()
	defer alarms.Unlock()
	for a, at := range alarms.dueAt {
		a.timer.Reset(at - libraryTime())
	}
}
