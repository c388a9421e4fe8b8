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
	running sync.WaitGroup

	mu      sync.Mutex
	machine *protocol.Machine
	// holds has the acquisitions that wait or are not released yet.
	holds      map[protocol.Handle]*Held
	lastHandle protocol.Handle
	// streams has the running attempts, and the session's stream.
	streams map[protocol.StreamID]*stream
	// member has the next turn, unless it is passed over, or a check has found a winner.
	member, winner int
	passed         map[int]bool
	hasWinner      bool
	endpoint       string
	// failures has each member's latest failure since a stream was last attached.
	failures     map[string]*rpc.Error
	failureCount int
	alarm        alarm
	tickAt       time.Duration
	// closed refuses new acquisitions outside running jobs, and halted all steps.
	closed, halted bool
	// stopErr is why the machine has stopped without revoking the lease.
	stopErr error
	// stepped has channels that are closed after the next step that touches their handle. If each step woke all
	// callers, thousands of them would keep mu from the renewals.
	stepped map[protocol.Handle]chan struct{}
	// highest is the greatest token so far, and highestBefore that of the earlier sessions.
	highest, highestBefore int64
	losses                 lossReports
	notedLease             int64
}

func startSession(config Config) (*session, error) {
	s := &session{
		config:   config,
		events:   events{logger: config.Logger},
		opened:   make(chan error, 1),
		started:  time.Now(),
		holds:    map[protocol.Handle]*Held{},
		streams:  map[protocol.StreamID]*stream{},
		stepped:  map[protocol.Handle]chan struct{}{},
		passed:   map[int]bool{},
		failures: map[string]*rpc.Error{},
		losses:   lossReports{placed: map[protocol.Handle][]wire.LostHold{}},
	}
	s.logsAll = config.Logger != nil && config.Logger.Enabled(context.Background(), slog.LevelDebug)
	passwords, err := config.passwords()
	if err != nil {
		return nil, err
	}
	s.cluster, err = rpc.New(rpc.Options{
		Endpoints:     config.Endpoints,
		TLS:           rpc.TLS{Base: config.TLS, CACert: config.CACert, Cert: config.Cert, Key: config.Key},
		User:          config.User,
		Passwords:     passwords,
		DialTimeout:   config.DialTimeout,
		Timeout:       config.Timeout,
		Patience:      config.patience(),
		ListedOrder:   config.ListedOrder,
		HasDefaultTTL: config.TTL == 0,
		TTL:           s.ttl,
		Now:           libraryTime,
		Stalled:       s.stalled,
		GiveUp:        s.giveUp,
		Warn:          s.events.warn,
	})
	if err != nil {
		return nil, err
	}
	s.machine = protocol.New(libraryTime(), protocol.Settings{
		Owner: config.Owner, TTL: config.askedTTL(), Grace: config.Grace, Watchdog: config.Watchdog,
		Addresses: s.cluster.AddressCount, IsAway: s.isAway, Jitter: rand.Float64,
	})
	s.mu.Lock()
	defer s.mu.Unlock()
	s.alarm = startAlarm(func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.tickAt = 0
		s.step(protocol.Tick{})
	})
	go s.cluster.FollowPasswordFile(s.checkPassword)
	go s.cluster.FollowName()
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
		s.step(protocol.Replaced{})
	}
}

// keep opens a session, and another whenever it ends.
func (s *session) keep() {
	s.lockAndStep(protocol.Keep{})
}

// retry ends the pause of a search.
func (s *session) retry() {
	s.lockAndStep(protocol.Retry{})
}

func (s *session) lockAndStep(event protocol.Event) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.step(event)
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
	actions := s.machine.Step(libraryTime(), event)
	s.cluster.NoteAttached(s.machine.Attached())
	for _, action := range actions {
		s.perform(action)
	}
	if lease := s.machine.Lease(); lease != 0 || s.halted {
		s.noteForReap(lease)
	}
	if !s.machine.IsSearching() {
		s.cluster.CloseIdle()
		s.hasWinner = false
		clear(s.passed)
		if present := s.streams[s.machine.Stream()]; present != nil {
			s.member = present.member + 1
		}
	}
	s.reportLeft(s.machine.Touched()...)
	s.wakeAwaiting()
	if next := s.machine.NextTick(); !s.halted && (s.tickAt == 0 || next < s.tickAt) {
		s.tickAt = next
		s.alarm.set(next)
	}
}

func (s *session) perform(action protocol.Action) {
	switch action := action.(type) {
	case protocol.Begin:
		s.begin(action)
	case protocol.Drop:
		s.drop(action)
	case protocol.Check:
		s.check(action)
	case protocol.Late:
		endpoint := s.streams[action.Stream].endpoint
		s.record(endpoint, rpc.Silence(endpoint))
	case protocol.Send:
		if _, opens := action.Request.(wire.Open); opens {
			s.highestBefore = s.highest
		}
		own := s.streams[action.Stream]
		s.endpoint = own.endpoint
		own.line.Outbox.Send(action.Request.Encode())
	case protocol.Ready:
		own := s.streams[action.Stream]
		s.cluster.Adopt(own.line)
		s.losses.line = own.line
		s.member, s.endpoint = own.member+1, own.endpoint
		clear(s.failures)
		s.events.note(slog.LevelInfo, "connected", "the session is attached", "endpoint", s.endpoint)
		offer(s.opened, nil)
	case protocol.Grant:
		s.granted(s.holds[action.Handle], action.Granted)
	case protocol.Obstructed:
		s.holds[action.Handle].obstacle = &action.Obstacle
	case protocol.Blocking:
		s.holds[action.Handle].warnOfBlocking(action)
	case protocol.Fail:
		s.holds[action.Handle].fail(action.Why)
		delete(s.holds, action.Handle)
	case protocol.Lose:
		held := s.holds[action.Handle]
		// Work that was ended before, as by a close or a transfer, or that has returned, has not lost its lock.
		if action.Lost.Cause == wire.CauseUnconfirmed && held.cause == nil && !held.hasReturned {
			s.noteGivenUp(held, action.Lost)
		}
		held.end(fromLost(held.name(), action.Lost))
		if held.writesUntil = time.Now(); action.Lost.Cause == wire.CauseUnconfirmed {
			held.writesUntil = held.writesUntil.Add(s.machine.Grace())
		}
		if !held.hasReturned {
			s.events.report(slog.LevelError, "lost", "a lock is lost", "lock", held.name(), labelAttr("label", held.lock.label),
				"token", held.Token, "reason", action.Lost.Reason)
		}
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
	held.lease = s.machine.Lease()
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
	case failure.Reason == "SUPERSEDED":
		broken.Fault = protocol.Superseded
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
	s.checkOpening()
}

// checkOpening ends Connect if each endpoint has failed, and for good or for too long. It needs mu.
func (s *session) checkOpening() {
	mayRecover := func(failure *rpc.Error) bool { return !failure.Misconfigured() }
	if s.failureCount >= s.cluster.Size() &&
		(time.Since(s.started) >= s.config.Timeout || !slices.ContainsFunc(slices.Collect(maps.Values(s.failures)), mayRecover)) {
		offer(s.opened, s.describeOutage())
	}
}

// awaitOpening returns the result of Connect. After the timeout, a last attempt waits for no pause.
func (s *session) awaitOpening(ctx context.Context) error {
	lastAttempt, end := time.After(s.config.Timeout), time.After(s.config.Timeout+s.config.patience())
	for {
		select {
		case err := <-s.opened:
			return err
		case <-ctx.Done():
			return errors.Join(ctx.Err(), s.outage())
		case <-lastAttempt:
			s.retry()
		case <-end:
			s.mu.Lock()
			s.checkOpening()
			s.mu.Unlock()
		}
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
		return fmt.Errorf("%w: %s has not responded", ErrUnavailable, cmp.Or(s.endpoint, s.cluster.Endpoint(0)))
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
	s.reportLeft(held.handle)
	delete(s.holds, held.handle)
	if s.logsAll && held.granted {
		s.events.note(slog.LevelDebug, "released", "a lock is released", "lock", held.name(), "token", held.Token)
	}
}

// halt ends the alarm, the stream and the connections.
func (s *session) halt() {
	s.finishReports()
	s.mu.Lock()
	s.halted = true
	s.alarm.stop()
	s.wakeAwaiting()
	for id := range s.streams {
		s.drop(protocol.Drop{Stream: id})
	}
	s.mu.Unlock()
	s.cluster.Close()
	s.running.Wait()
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

func (s *session) ttl() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.machine.TTL()
}

func (s *session) grace() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.machine.Grace()
}
