package holdfast

// Reports the holds that this client has given up by its own clock, once their places have left. The cluster would
// otherwise record them as released. A whole fleet may report after an outage, so a client makes one call at a time, on
// the connection of its session, and soon gives up.

import (
	"context"
	"maps"
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

const (
	// maxUnreported is the number of places of a session. Further losses are not reported.
	maxUnreported = 10_000
	// maxReportHolds is the member's limit for one call. Beyond maxReportBytes, a call takes no further name, so that
	// it delays no renewal.
	maxReportHolds = 256
	maxReportBytes = 64 << 10
	// reportTimeout limits one attempt, which may need a login.
	reportTimeout = 10 * time.Second
	// lastReportTime is how long a closed client continues.
	lastReportTime = time.Second
)

// reportPauses precede the attempts. The second follows at once, because the first has often only met an expired token.
var reportPauses = [...]time.Duration{0, 0, time.Second}

// The session's mutex guards its lossReports.
type lossReports struct {
	// line is the one on which the session was last attached.
	line *rpc.Line
	// placed has the holds whose places may still exist, and waiting those that can be reported.
	placed  map[protocol.Handle][]wire.LostHold
	waiting []wire.LostHold
	// done is set while a goroutine sends, which cancel ends.
	done   chan struct{}
	cancel context.CancelFunc
}

// noteGivenUp needs mu.
func (s *session) noteGivenUp(held *Held, lost wire.Lost) {
	cause := wire.GaveUpUnconfirmed
	if lost.Reason == protocol.ReasonStuck {
		cause = wire.GaveUpWatchdog
	}
	for _, want := range held.lock.wants {
		hold := wire.LostHold{Name: want.Name, Token: held.Token, Cause: cause}
		s.losses.placed[held.handle] = append(s.losses.placed[held.handle], hold)
	}
}

// reportLeft begins to report those of the handles that were given up and have left. It needs mu.
func (s *session) reportLeft(handles ...protocol.Handle) {
	r := &s.losses
	if len(r.placed) == 0 {
		return
	}
	if s.halted {
		handles = slices.Collect(maps.Keys(r.placed))
	}
	for _, handle := range handles {
		if s.halted || !s.machine.Placed(handle) {
			r.waiting = append(r.waiting, r.placed[handle]...)
			delete(r.placed, handle)
		}
	}
	r.waiting = r.waiting[:min(len(r.waiting), maxUnreported)]
	if len(r.waiting) == 0 || r.done != nil {
		return
	}
	// A release is answered on an open line. So without one, the lease has expired, which the cluster has recorded.
	if !r.line.Claim() {
		r.waiting = nil
		return
	}
	ctx, cancel := context.WithCancel(context.Background())
	r.done, r.cancel = make(chan struct{}), cancel
	go s.sendReports(ctx, r.line)
}

func (s *session) sendReports(ctx context.Context, claimed *rpc.Line) {
	defer claimed.Release()
	r := &s.losses
	s.mu.Lock()
	defer s.mu.Unlock()
	for isSent := true; isSent && len(r.waiting) > 0; {
		holds := r.takeNext()
		s.mu.Unlock()
		isSent = s.sendReport(ctx, wire.EncodeReportLosses(holds))
		s.mu.Lock()
	}
	r.cancel()
	close(r.done)
	r.waiting, r.done = nil, nil
}

func (r *lossReports) takeNext() []wire.LostHold {
	count := 0
	for size := 0; count < min(len(r.waiting), maxReportHolds) && size < maxReportBytes; count++ {
		size += len(r.waiting[count].Name)
	}
	holds := r.waiting[:count]
	r.waiting = r.waiting[count:]
	return holds
}

// sendReport logs no failure: the application knows of the loss already.
func (s *session) sendReport(ctx context.Context, request []byte) bool {
	for _, pause := range reportPauses {
		if rpc.Pause(ctx, pause) != nil {
			return false
		}
		s.mu.Lock()
		line := s.losses.line
		s.mu.Unlock()
		limited, cancel := context.WithTimeout(ctx, reportTimeout)
		failure := line.Call(limited, wire.ReportLossesMethod, request)
		cancel()
		if failure == nil {
			return true
		}
	}
	return false
}

// finishReports gives a closed client a moment for its last reports.
func (s *session) finishReports() {
	s.mu.Lock()
	done, cancel := s.losses.done, s.losses.cancel
	s.mu.Unlock()
	if done == nil {
		return
	}
	select {
	case <-done:
	case <-time.After(lastReportTime):
		cancel()
	}
}
