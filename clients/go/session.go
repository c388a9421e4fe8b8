package holdfast

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/wire"
)

// anyHandle stands for all steps in await. The handles of acquisitions begin at 1.
const anyHandle protocol.Handle = 0

// A session connects the protocol's machine to the clock, the network and the callers. Each of them steps the machine
// itself, under mu. No action blocks or runs code of the application.
type session struct {
	config  Config
	cluster *rpc.Cluster
	events  events
	logsAll bool
	// opened gets the result of Connect.
	opened  chan error
	started time.Time
	streams sync.WaitGroup

	mu      sync.Mutex
	machine *protocol.Machine
	// holds has the acquisitions that wait or are not released yet.
	holds      map[protocol.Handle]*Held
	lastHandle protocol.Handle
	// stream is nil between two streams. found is the attempt that was last offered to the machine.
	stream, found *stream
	search        search
	// member has the next turn.
	member   int
	endpoint string
	// failures has each member's latest failure since a stream was last attached.
	failures     map[string]*rpc.Error
	failureCount int
	alarm        alarm
	tickAt       time.Duration
	// closed refuses new acquisitions, and halted all steps.
	closed, halted bool
	// stopErr is why the machine has stopped without revoking the lease.
	stopErr error
	// stepped has channels that are closed after the next step that touches their handle. If each step woke all
	// callers, thousands of them would keep mu from the renewals.
	stepped map[protocol.Handle]chan struct{}
	// highest is the greatest token so far, and highestBefore that of the earlier sessions.
	highest, highestBefore int64
}

func startSession(config Config) (*session, error) {
	s := &session{
		config:   config,
		events:   events{logger: config.Logger},
		opened:   make(chan error, 1),
		started:  time.Now(),
		holds:    map[protocol.Handle]*Held{},
		stepped:  map[protocol.Handle]chan struct{}{},
		failures: map[string]*rpc.Error{},
	}
	s.logsAll = config.Logger != nil && config.Logger.Enabled(context.Background(), slog.LevelDebug)
	s.machine = protocol.New(protocol.Settings{
		Owner: config.Owner, TTL: config.TTL, Grace: config.Grace, Watchdog: config.Watchdog,
		Endpoints: len(config.Endpoints), Patience: config.patience(), Jitter: rand.Float64(),
		ListedOrder: config.ListedOrder,
	})
	passwords, err := config.passwords()
	if err != nil {
		return nil, err
	}
	s.cluster, err = rpc.New(rpc.Options{
		Endpoints:   config.Endpoints,
		TLS:         rpc.TLS{Base: config.TLS, CACert: config.CACert, Cert: config.Cert, Key: config.Key},
		User:        config.User,
		Passwords:   passwords,
		DialTimeout: config.DialTimeout,
		Timeout:     config.Timeout,
		Patience:    config.patience(),
		ListedOrder: config.ListedOrder,
		LoginWait:   config.TTL / 20,
		AttemptTime: config.TTL / 2,
		CopyPause:   config.TTL / 50,
		GiveUp:      s.giveUp,
		Warn:        s.events.warn,
	})
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.alarm = startAlarm(func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.tickAt = 0
		s.step(protocol.Tick{})
	})
	go s.cluster.FollowPasswordFile(s.checkPassword)
	return s, nil
}

func (s *session) checkPassword() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cluster.HasNewPassword() {
		s.step(protocol.NewPassword{})
	}
}

func (s *session) giveUp(isReplaced func() bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if isReplaced() {
		s.endSearch()
		s.step(protocol.Replaced{})
	}
}

// keep opens a session, and another whenever it ends.
func (s *session) keep() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.step(protocol.Keep{Endpoints: s.cluster.Size()})
}

// await waits for a condition, which it tests with mu after each step that touches the handle. It fails with the error
// of ctx, with ErrClosed, or with ErrUnavailable after the limit.
func (s *session) await(ctx context.Context, handle protocol.Handle, limit time.Duration, condition func() bool) error {
	for timeout := time.After(limit); ; {
		s.mu.Lock()
		met, halted := condition(), s.halted
		if !met && s.stepped[handle] == nil {
			s.stepped[handle] = make(chan struct{})
		}
		stepped := s.stepped[handle]
		s.mu.Unlock()
		if met {
			return nil
		} else if halted {
			return ErrClosed
		}
		select {
		case <-stepped:
		case <-ctx.Done():
			return ctx.Err()
		case <-timeout:
			return cmp.Or(s.outage(), fmt.Errorf("%w: %w", ErrUnavailable, rpc.ErrSilent))
		}
	}
}

// wakeAwaiting needs mu.
func (s *session) wakeAwaiting() {
	handles := append(s.machine.Touched(), anyHandle)
	if s.halted {
		handles = slices.Collect(maps.Keys(s.stepped))
	}
	for _, handle := range handles {
		if stepped := s.stepped[handle]; stepped != nil {
			close(stepped)
			delete(s.stepped, handle)
		}
	}
}

// step needs mu.
func (s *session) step(event protocol.Event) {
	if s.halted {
		return
	}
	for _, action := range s.machine.Step(libraryTime(), event) {
		s.perform(action)
	}
	s.steer()
	s.wakeAwaiting()
	if next := s.machine.NextTick(); !s.halted && (s.tickAt == 0 || next < s.tickAt) {
		s.tickAt = next
		s.alarm.set(next)
	}
}

func (s *session) perform(action protocol.Action) {
	switch action := action.(type) {
	case protocol.Dial:
		s.stream = s.found
		delete(s.search.attempts, s.stream)
		s.endSearch()
		s.member, s.endpoint = s.stream.member+1, s.stream.endpoint
		if _, opens := action.First.(wire.Open); opens {
			s.highestBefore = s.highest
		}
		s.stream.line.Outbox.Send(action.First.Encode())
	case protocol.Overdue:
		s.cluster.NoteAttached(false)
		s.record(s.endpoint, rpc.Silence(s.endpoint))
	case protocol.Hangup:
		s.cluster.NoteAttached(false)
		if action.Silent {
			s.stream.cancel(rpc.ErrSilent)
		}
		s.stream.cancel(nil)
		s.stream = nil
	case protocol.Send:
		s.stream.line.Outbox.Send(action.Request.Encode())
	case protocol.Ready:
		s.cluster.NoteAttached(true)
		s.cluster.Adopt(s.stream.line)
		s.member = s.stream.member + 1
		clear(s.failures)
		s.events.note(slog.LevelInfo, "connected", "the session is attached", "endpoint", s.endpoint)
		offer(s.opened, nil)
	case protocol.Grant:
		s.granted(s.holds[action.Handle], action.Granted)
	case protocol.Fail:
		s.holds[action.Handle].fail(action.Why)
		delete(s.holds, action.Handle)
	case protocol.Lose:
		held := s.holds[action.Handle]
		held.end(fromLost(held.name(), action.Lost))
		if held.writesUntil = time.Now(); action.Lost.Cause == wire.CauseUnconfirmed {
			held.writesUntil = held.writesUntil.Add(s.config.Grace)
			held.isUnconfirmed = true
		}
		s.events.report(slog.LevelError, "lost", "a lock is lost", "lock", held.name(), "token", held.Token, "reason", action.Lost.Reason)
	case protocol.Ask:
		s.holds[action.Handle].ask(Ask{By: action.Asked.By, Reason: action.Asked.Reason})
	case protocol.Downgraded:
		s.holds[action.Handle].downgraded(action.Refused)
	case protocol.Stop:
		s.halted, s.stopErr = true, action.Err
	}
}

// granted starts the work of a hold, and warns if its token is not above those of earlier sessions.
func (s *session) granted(held *Held, granted wire.Granted) {
	if granted.Token <= s.highestBefore {
		const text = "tokens have gone back from %d to %d: reset the fences outside Holdfast, which would refuse the new holders"
		s.events.report(slog.LevelError, "tokens_went_back", fmt.Sprintf(text, s.highestBefore, granted.Token))
		s.highest, s.highestBefore = 0, 0
	}
	s.highest = max(s.highest, granted.Token)
	_, held.generation = s.cluster.Home()
	if held.grant(granted); s.logsAll {
		s.events.note(slog.LevelDebug, "granted", "a lock is granted", "lock", held.name(), "token", held.Token)
	}
}

// brokenBy returns the event for the machine.
func brokenBy(failure *rpc.Error) protocol.Broken {
	broken := protocol.Broken{Err: fromCall(failure), Stays: failure.Stays}
	switch {
	case failure.Reason == "SESSION_ENDED":
		broken.Fault = protocol.SessionEnded
	case errors.Is(broken.Err, ErrUnauthenticated), errors.Is(broken.Err, ErrDenied), errors.Is(broken.Err, ErrInvalid):
		broken.Fault = protocol.Rejected
	}
	return broken
}

// record notes why the session has no stream at an endpoint, and ends Connect if that is hopeless.
func (s *session) record(endpoint string, failure *rpc.Error) {
	s.failures[endpoint] = failure
	s.failureCount++
	s.events.note(slog.LevelWarn, "disconnected", "the session's stream has failed", "endpoint", endpoint, "error", failure.Message)
	if broken := brokenBy(failure); broken.Fault == protocol.Rejected {
		offer(s.opened, broken.Err)
	}
	mayRecover := func(failure *rpc.Error) bool { return !failure.Misconfigured() }
	if s.failureCount >= s.cluster.Size() &&
		(time.Since(s.started) >= s.config.Timeout || !slices.ContainsFunc(slices.Collect(maps.Values(s.failures)), mayRecover)) {
		offer(s.opened, s.describeOutage())
	}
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
	for _, endpoint := range slices.Sorted(maps.Keys(s.failures)) {
		errs = append(errs, fromCall(s.failures[endpoint]))
	}
	if errs == nil {
		return fmt.Errorf("%w: %s has not answered", ErrUnavailable, cmp.Or(s.endpoint, s.cluster.Endpoint(0)))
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
	if s.logsAll && held.granted {
		s.events.note(slog.LevelDebug, "released", "a lock is released", "lock", held.name(), "token", held.Token)
	}
}

// halt ends the alarm, the stream and the connections.
func (s *session) halt() {
	s.mu.Lock()
	s.halted = true
	s.alarm.stop()
	s.endSearch()
	s.wakeAwaiting()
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

func (s *session) isFresh() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.machine.IsFresh()
}
