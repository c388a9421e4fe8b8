package rpc

// One Session stream, from its connection and token to its end.

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"net/netip"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/wire"
)

// minAttemptTime is the least time for connecting, and for a member to accept the call. Other attempts run meanwhile.
const minAttemptTime = 5 * time.Second

// maxAttemptTime limits Options.AttemptTime.
const maxAttemptTime = 20 * time.Second

// patientAttemptTime is the time for connecting without holds. After an outage, a whole fleet waits in the members'
// queues. If each client gave up before its turn, the members would serve only connections that are about to close.
const patientAttemptTime = time.Minute

var errStreamEnded = errors.New("the member has ended the stream")

// An Attempt describes a new Session stream.
type Attempt struct {
	Member int
	Need   protocol.Need
	// IsPatient allows the patientAttemptTime.
	IsPatient bool
	// Present is the stream that it would replace, or nil.
	Present *Line
	// Ready is called at most once, and returns whether the session takes the stream.
	Ready   func(*Line) bool
	Receive func([]byte) error
}

// A Line is a stream that is ready for its first message.
type Line struct {
	Outbox *Outbox
	// OnlyKeeps means that its token cannot enter requests.
	OnlyKeeps bool

	conn   *conn
	member int
	login  *login
	token  *string
	// wasAttached is used only by the stream's goroutine.
	wasAttached bool
}

// A sessionLogin is the user of a session, and the token with which it was last attached. The cluster remembers that
// token, so it keeps the session even when it is refused for all else.
type sessionLogin struct {
	login *login
	token *string
	// refusedAt is when an attached stream has ended because of the token.
	refusedAt time.Time
}

// Session runs a Session stream until it fails, ctx ends or Receive returns an error. It never returns nil.
func (c *Cluster) Session(ctx context.Context, attempt Attempt) *Error {
	conn, isFresh, failure := c.connectSession(ctx, attempt)
	if failure != nil {
		return failure
	}
	line := &Line{Outbox: NewOutbox(), conn: conn, member: attempt.Member}
	defer line.Outbox.Close()
	if failure = c.chooseToken(ctx, attempt.Need, line); failure == nil {
		failure = c.converse(ctx, attempt, line)
	}

	c.mu.Lock()
	shared, isFormer := c.shared, line.login != c.login
	if failure.Relogin && line.token == c.session.token {
		c.session.refusedAt = time.Now()
		if !line.wasAttached {
			c.session.token = nil
		}
	}
	// A proxy that balances calls may give a stray member the first of each connection.
	mayStay := failure.Stays || failure.Relogin || failure.Cluster != ""
	failure.Stays = mayStay && (isFresh || line.wasAttached) && ctx.Err() == nil && c.kept == nil
	if failure.Stays {
		c.kept = conn
	} else {
		conn.release()
	}
	c.mu.Unlock()
	if context.Cause(ctx) == ErrSilent && shared != nil && shared.address == conn.address {
		c.leave(shared)
		shared.abandon()
	}
	if isFormer && (failure.Code == Unauthenticated || failure.Code == PermissionDenied) {
		failure.Reason = "SESSION_ENDED"
	}
	return failure
}

// Adopt records that the session is attached on this line.
func (c *Cluster) Adopt(line *Line) {
	c.closeUnused()
	c.mu.Lock()
	defer c.mu.Unlock()
	line.wasAttached = true
	c.current = line.member
	if !line.OnlyKeeps {
		c.session = sessionLogin{login: line.login, token: line.token}
	}
}

func (c *Cluster) attemptTime() time.Duration {
	return max(minAttemptTime, min(c.options.AttemptTime, maxAttemptTime), c.options.Patience, c.options.DialTimeout)
}

// connectSession returns a connection that the caller must release.
func (c *Cluster) connectSession(ctx context.Context, attempt Attempt) (_ *conn, isFresh bool, _ *Error) {
	if attempt.Need == protocol.NeedLogin && attempt.Present.conn.claim() {
		return attempt.Present.conn, true, nil
	}
	var except netip.AddrPort
	if attempt.Need == protocol.NeedMove {
		except = attempt.Present.conn.address
	}
	member := c.member(attempt.Member)
	c.mu.Lock()
	kept, generation := c.kept, c.generation
	c.kept = nil
	c.mu.Unlock()
	if kept != nil {
		if kept.url == member && kept.generation == generation && kept.address != except && kept.usable() {
			return kept, false, nil
		}
		kept.release()
	}
	limit := c.attemptTime()
	if attempt.IsPatient {
		limit = max(limit, patientAttemptTime)
	}
	ctx, cancel := context.WithTimeoutCause(ctx, limit, ErrSilent)
	defer cancel()
	fresh, failure := c.spareOrNew(ctx, member, except)
	if failure == nil {
		fresh.claim()
	}
	return fresh, true, failure
}

// chooseToken prefers the session's own token. After its refusal, a renewal waits only briefly for a new one.
func (c *Cluster) chooseToken(ctx context.Context, need protocol.Need, line *Line) (failure *Error) {
	c.mu.Lock()
	own := c.session
	if need == protocol.NeedOpen || own.login.user == "" {
		own = sessionLogin{login: c.login}
	}
	c.mu.Unlock()
	line.login = own.login
	if need == protocol.NeedLogin {
		if failure = own.login.switchPassword(ctx, line.conn); failure != nil {
			return failure
		}
	}
	if own.token == nil || need == protocol.NeedLogin {
		line.token, failure = own.login.loggedIn(ctx, line.conn)
		return failure
	}
	line.token, line.OnlyKeeps = own.token, !own.refusedAt.IsZero()
	briefly, cancel := context.WithDeadline(ctx, own.refusedAt.Add(c.options.LoginWait))
	defer cancel()
	if briefly.Err() == nil {
		// If this fails, the requests that need a login repeat it, and get its error.
		if token, failure := own.login.loggedIn(briefly, line.conn); failure == nil {
			line.token, line.OnlyKeeps = token, false
		}
	}
	return nil
}

func (c *Cluster) converse(ctx context.Context, attempt Attempt, line *Line) *Error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var err error
	call := exchange{method: wire.SessionMethod, body: line.Outbox, receive: func(message []byte) bool {
		err = attempt.Receive(message)
		return err == nil
	}}
	if c.AddressCount() > 1 {
		call.metadata = http.Header{"Holdfast-Can-Move": {"1"}}
	}
	if attempt.Need == protocol.NeedMove {
		// A stream that works is left only for a member that has a leader and room.
		late := time.AfterFunc(c.attemptTime(), func() { cancel(ErrSilent) })
		defer late.Stop()
		call.accepted = func() bool { return late.Stop() && attempt.Ready(line) }
	} else if !attempt.Ready(line) {
		return Silence(line.conn.url.String())
	}
	var failure *Error
	if call.accepted == nil && attempt.Need != protocol.NeedOpen && c.AddressCount() < protocol.FewestMembers {
		failure = c.runCopies(ctx, line, call)
	} else {
		_, failure = line.login.runWith(ctx, line.conn, call, line.token)
	}
	return cmp.Or(failure, broken(line.conn.url.String(), cmp.Or(err, errStreamEnded)))
}
