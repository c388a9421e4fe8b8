package holdfast

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/clock"
	"holdfast.invalid/holdfast/internal/defect"
	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

var errSilent = errors.New("no answer in time")

// A session connects the protocol's machine to the clock, the network and the callers. Each of them steps the machine
// itself, under mu. No action blocks or runs code of the application.
type session struct {
	config  Config
	cluster *rpc.Cluster
	// opened gets the result of Connect, and stopped that of Close.
	opened, stopped chan error
	started         time.Time
	streams         sync.WaitGroup

	mu      sync.Mutex
	machine *protocol.Machine
	// holds has the acquisitions that wait or are not released yet.
	holds      map[protocol.Handle]*Held
	lastHandle protocol.Handle
	// stream is nil between two streams. It is, or the next one will be, a stream to member.
	stream *stream
	member int
	// failures has each member's latest failure since a stream was last attached.
	failures []*rpc.Error
	timer    *time.Timer
	tickAt   time.Duration
	// closed refuses new acquisitions, and halted all steps.
	closed, halted bool
}

type stream struct {
	outbox *rpc.Outbox
	cancel context.CancelCauseFunc
}

func startSession(config Config, cluster *rpc.Cluster) *session {
	settings := protocol.Settings{
		Owner: config.Owner, TTL: config.TTL, Grace: config.Grace, Watchdog: config.Watchdog,
		Endpoints: len(config.Endpoints),
	}
	s := &session{
		config:   config,
		cluster:  cluster,
		opened:   make(chan error, 1),
		stopped:  make(chan error, 1),
		started:  time.Now(),
		machine:  protocol.New(settings),
		holds:    map[protocol.Handle]*Held{},
		failures: make([]*rpc.Error, cluster.Size()),
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.timer = time.AfterFunc(0, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.tickAt = 0
		s.step(protocol.Tick{})
	})
	return s
}

// step needs mu.
func (s *session) step(event protocol.Event) {
	if s.halted {
		return
	}
	now := clock.Now() + defect.Jumped()
	for _, action := range s.machine.Step(now, event) {
		s.perform(action)
	}
	if next := s.machine.NextTick(); !s.halted && (s.tickAt == 0 || next < s.tickAt) {
		s.tickAt = next
		s.timer.Reset(next - now)
	}
}

func (s *session) perform(action protocol.Action) {
	switch action := action.(type) {
	case protocol.Dial:
		ctx, cancel := context.WithCancelCause(context.Background())
		s.stream = &stream{rpc.NewOutbox(action.First.Encode()), cancel}
		s.streams.Add(1)
		go s.run(ctx, s.stream, s.member)
	case protocol.Hangup:
		if action.Silent {
			s.stream.cancel(errSilent)
			s.failed(&rpc.Error{
				Endpoint: s.cluster.Endpoint(s.member),
				Code:     rpc.Unavailable,
				Message:  errSilent.Error(),
				Cause:    errSilent,
			})
		}
		s.stream.cancel(nil)
		s.stream = nil
	case protocol.Send:
		s.stream.outbox.Send(action.Request.Encode())
	case protocol.Ready:
		clear(s.failures)
		offer(s.opened, nil)
	case protocol.Grant:
		s.holds[action.Handle].grant(action.Granted)
	case protocol.Fail:
		s.holds[action.Handle].fail(action.Why)
		delete(s.holds, action.Handle)
	case protocol.Lose:
		held := s.holds[action.Handle]
		held.end(fromLost(held.name(), action.Lost))
	case protocol.Ask:
		s.holds[action.Handle].ask(Ask{By: action.Asked.By, Reason: action.Asked.Reason})
	case protocol.Downgraded:
		s.holds[action.Handle].downgraded(action.Refused)
	case protocol.Stop:
		s.halted = true
		s.stopped <- action.Err
	}
}

// run is the goroutine of one stream.
func (s *session) run(ctx context.Context, own *stream, member int) {
	defer s.streams.Done()
	failure := s.cluster.Session(ctx, member, own.outbox, func(message []byte) error {
		response, err := wire.DecodeResponse(message)
		s.mu.Lock()
		defer s.mu.Unlock()
		if err == nil && s.stream == own {
			s.step(protocol.Received{Response: response})
		}
		return err
	})
	var cause error
	s.mu.Lock()
	if s.stream == own {
		cause = errors.New(failure.Message)
		s.step(s.failed(failure))
	} else if context.Cause(ctx) == errSilent {
		cause = errSilent
	}
	s.mu.Unlock()
	if cause != nil {
		s.config.Logger.Warn("holdfast: the session's stream has failed", "endpoint", failure.Endpoint, "error", cause)
	}
}

// failed records the failure of the current stream, chooses the next member, and returns the event for the machine.
func (s *session) failed(failure *rpc.Error) protocol.Broken {
	broken := protocol.Broken{Err: fromCall(failure)}
	repeated := s.failures[s.member] != nil
	s.failures[s.member] = failure
	if failure.Cause != nil {
		s.cluster.Avoid(s.member)
	}
	switch {
	case failure.Reason == "SESSION_ENDED":
		broken.Fault = protocol.SessionEnded
	case errors.Is(broken.Err, ErrUnauthenticated), errors.Is(broken.Err, ErrDenied), errors.Is(broken.Err, ErrInvalid):
		broken.Fault = protocol.Rejected
		offer(s.opened, broken.Err)
	case !failure.Relogin || repeated:
		s.member = (s.member + 1) % len(s.failures)
	}
	mayRecover := func(failure *rpc.Error) bool { return !failure.Misconfigured() }
	if !slices.Contains(s.failures, nil) &&
		(time.Since(s.started) >= s.config.Timeout || !slices.ContainsFunc(s.failures, mayRecover)) {
		offer(s.opened, s.describeOutage())
	}
	return broken
}

// outage returns why there is no attached stream, or nil if there is one.
func (s *session) outage() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.machine.Attached() {
		return nil
	}
	return s.describeOutage()
}

func (s *session) describeOutage() error {
	var errs []error
	for _, failure := range s.failures {
		if failure != nil {
			errs = append(errs, fromCall(failure))
		}
	}
	if errs == nil {
		return fmt.Errorf("%w: %s has not answered", ErrUnavailable, s.cluster.Endpoint(s.member))
	}
	return errors.Join(errs...)
}

// abandon ends a wait. It needs mu.
func (s *session) abandon(held *Held, why error) {
	held.fail(why)
	s.release(held)
}

// release needs mu.
func (s *session) release(held *Held) {
	s.step(protocol.Release{Handle: held.handle})
	delete(s.holds, held.handle)
}

// halt ends the timer, the stream and the connections.
func (s *session) halt() {
	s.mu.Lock()
	s.halted = true
	s.timer.Stop()
	if s.stream != nil {
		s.stream.cancel(nil)
		s.stream = nil
	}
	s.mu.Unlock()
	s.cluster.Close()
	s.streams.Wait()
}

// offer sends a value unless the channel is full.
func offer[T any](channel chan T, value T) {
	select {
	case channel <- value:
	default:
	}
}
