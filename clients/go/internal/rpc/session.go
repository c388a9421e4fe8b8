package rpc

// One Session stream, from its connection and token to its end.

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/http"
	"net/netip"
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/wire"
)

var errStreamEnded = errors.New("the member has ended the stream")

// An Attempt describes a new Session stream.
type Attempt struct {
	ID     protocol.StreamID
	Member int
	Need   protocol.Need
	// IsForPreferred chooses the first address of the member, instead of the next in turn.
	IsForPreferred bool
	// LoginWait is how long the session waits for a new token before it attaches with its old one.
	LoginWait time.Duration
	// Present is the stream that it would replace, or nil.
	Present *Line
	// Connected is called before the call begins, and Accepted at the headers of its response.
	Connected func()
	Accepted  func()
	Receive   func([]byte) error
}

// A Line is a Session stream, from its attempt on.
type Line struct {
	Outbox *Outbox

	target target
	id     protocol.StreamID
	conn   *conn
	member int
	login  *login
	token  *string
	// isRetry means that the connection is kept from a failure that Stays.
	isRetry bool
	// The Cluster's mutex guards wasAttached.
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

// NewLine returns the line for an attempt, which ends with ctx.
func (c *Cluster) NewLine(ctx context.Context, attempt Attempt) *Line {
	own := target{member: c.member(attempt.Member), gone: ctx, ready: make(chan struct{})}
	return &Line{Outbox: NewOutbox(), target: own, id: attempt.ID, member: attempt.Member}
}

// Session runs a line until it fails or ends, or Receive returns an error. It never returns nil.
func (c *Cluster) Session(attempt Attempt, line *Line) *Error {
	ctx := line.target.gone
	defer line.Outbox.Close()
	defer c.vacate(line)
	failure := c.connectLine(ctx, attempt, line)
	if failure != nil {
		return failure
	}
	c.aim(&line.target, line.conn.address)
	if attempt.Need == protocol.NeedOpen || attempt.Need == protocol.NeedLogin {
		failure = c.verify(ctx, line.conn)
	} else {
		failure = c.presume(ctx, line.conn)
	}
	if failure == nil {
		c.mu.Lock()
		line.target.reach(line.conn)
		c.mu.Unlock()
		failure = c.chooseToken(ctx, attempt, line)
	}
	if failure == nil {
		failure = c.converse(ctx, attempt, line)
	}
	c.noteRefusal(line, failure)
	c.dispose(ctx, attempt.Need, line, failure)
	return failure
}

// Adopt records that the session is attached on this line.
func (c *Cluster) Adopt(line *Line) {
	c.vacate(line)
	line.conn.isIdentified.Store(true)
	c.mu.Lock()
	defer c.mu.Unlock()
	line.wasAttached = true
	c.current = line.member
	c.session = sessionLogin{login: line.login, token: line.token}
}

// connectLine gives the line a connection, which the caller must dispose of.
func (c *Cluster) connectLine(ctx context.Context, attempt Attempt, line *Line) (failure *Error) {
	if attempt.Need == protocol.NeedLogin && attempt.Present.conn.claim() {
		line.conn = attempt.Present.conn
		return nil
	}
	if attempt.Present != nil {
		c.avoid(attempt.Present.conn.address)
	}
	isExcluded := func(address netip.AddrPort) bool {
		return attempt.Need == protocol.NeedMove && address == attempt.Present.conn.address
	}
	member := line.target.member
	c.mu.Lock()
	kept := c.kept
	isCurrent := kept != nil && kept.generation == c.generation && !attempt.IsForPreferred
	c.kept = nil
	c.mu.Unlock()
	if kept != nil {
		if isCurrent && kept.url == member && !isExcluded(kept.address) && kept.usable() {
			line.conn, line.isRetry = kept, true
			return nil
		}
		kept.release()
	}
	addresses, failure := c.locate(ctx, member)
	if failure != nil {
		return failure
	}
	if attempt.IsForPreferred {
		addresses = []netip.AddrPort{c.firstAddress(member)}
	}
	if addresses = slices.DeleteFunc(addresses, isExcluded); len(addresses) == 0 {
		return unsent(member.String(), errors.New("it has no other address"))
	}
	addresses = c.occupy(line, addresses)
	c.aim(&line.target, addresses[0])
	line.conn, failure = c.idleOrNew(ctx, member, addresses)
	return failure
}

// occupy chooses the first address of each family that has no running attempt. Otherwise all attempts at a name would
// end up at the one member that hangs instead of refusing.
func (c *Cluster) occupy(line *Line, addresses []netip.AddrPort) []netip.AddrPort {
	if c.mayHaveProxies() {
		return addresses
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	var busy, chosen []netip.AddrPort
	for _, others := range c.busy {
		busy = append(busy, others...)
	}
	for _, address := range addresses {
		isSameFamily := func(it netip.AddrPort) bool { return it.Addr().Is4() == address.Addr().Is4() }
		if !slices.Contains(busy, address) && !slices.ContainsFunc(chosen, isSameFamily) {
			chosen = append(chosen, address)
		}
	}
	if chosen == nil {
		return addresses
	}
	c.busy[line] = chosen
	return chosen
}

func (c *Cluster) vacate(line *Line) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.busy, line)
}

// VacateStale frees the addresses of the stale attempts for further ones.
func (c *Cluster) VacateStale(isStale func(protocol.StreamID) bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.busy, func(line *Line, _ []netip.AddrPort) bool { return isStale(line.id) })
}

// chooseToken prefers the session's own token. After its refusal, a renewal waits only briefly for a new one.
func (c *Cluster) chooseToken(ctx context.Context, attempt Attempt, line *Line) (failure *Error) {
	c.mu.Lock()
	own := c.session
	if attempt.Need == protocol.NeedOpen || own.login.user == "" {
		own = sessionLogin{login: c.login}
	}
	c.mu.Unlock()
	line.login = own.login
	if attempt.Need == protocol.NeedLogin {
		if failure = own.login.switchPassword(ctx, line.conn); failure != nil {
			return failure
		}
	}
	if own.token == nil || attempt.Need == protocol.NeedLogin {
		line.token, failure = c.logIn(ctx, line)
		return failure
	}
	line.token = own.token
	briefly, cancel := context.WithDeadline(ctx, own.refusedAt.Add(attempt.LoginWait))
	defer cancel()
	if briefly.Err() != nil {
		return nil
	}
	if token, failure := c.logIn(briefly, line); failure == nil {
		line.token = token
		return nil
	}
	// The old token may still attach. Only a foreign member ends this attempt.
	return c.presume(ctx, line.conn)
}

func (c *Cluster) logIn(ctx context.Context, line *Line) (*string, *Error) {
	if line.login.user != "" {
		if failure := c.verify(ctx, line.conn); failure != nil {
			return nil, failure
		}
	}
	return line.login.loggedIn(ctx, line.conn)
}

func (c *Cluster) converse(ctx context.Context, attempt Attempt, line *Line) *Error {
	var err error
	call := exchange{method: wire.SessionMethod, body: line.Outbox, accepted: attempt.Accepted}
	call.metadata = http.Header{"Holdfast-Heartbeat": {"true"}}
	call.receive = func(message []byte) bool {
		err = attempt.Receive(message)
		return err == nil
	}
	if c.AddressCount() > 1 {
		call.metadata.Set("Holdfast-Can-Move", "1")
	}
	if c.options.HasDefaultTTL {
		call.metadata.Set("Holdfast-Default-Ttl", "1")
	}
	attempt.Connected()
	_, failure := line.login.runWith(ctx, line.conn, call, line.token)
	return cmp.Or(failure, broken(line.conn.url.String(), cmp.Or(err, errStreamEnded)))
}

// noteRefusal records what a failure shows about the session's token and the member's cluster.
func (c *Cluster) noteRefusal(line *Line, failure *Error) {
	if failure.Cluster != "" {
		failure.Message = c.stray(line.conn.url, failure.Cluster).Message
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case failure.Cluster != "" && !line.isRetry && failure.Cluster != c.home:
		c.suspect(failure.Cluster)
	case failure.Cluster == "" && (failure.Reason != "" || failure.lacksLeader()):
		c.noteAtHome(line.conn.address)
	}
	if failure.Relogin && line.token == c.session.token {
		c.session.refusedAt = time.Now()
		if !line.wasAttached {
			c.session.token = nil
		}
	}
	isFormer := line.login != nil && line.login != c.login
	if isFormer && (failure.Code == Unauthenticated || failure.Code == PermissionDenied) {
		failure.Reason = "SESSION_ENDED"
	}
}

// dispose keeps the connection of a failed line for a later attempt, or releases it. It sets Stays.
func (c *Cluster) dispose(ctx context.Context, need protocol.Need, line *Line, failure *Error) {
	conn, isWanted := line.conn, ctx.Err() == nil
	// A proxy may choose another member for a new connection, but a member's own answer would be the same.
	mayIdle := isWanted && failure.lacksLeader() && !c.mayHaveProxies()
	// A proxy that balances calls may give a foreign member the first of each connection.
	mayStay := isWanted && (failure.Stays || failure.Relogin || failure.Cluster != "")
	c.mu.Lock()
	defer c.mu.Unlock()
	// A return has only one attempt.
	mayRetry := !line.isRetry && need != protocol.NeedReturn
	failure.Stays = mayStay && (mayRetry || line.wasAttached) && c.kept == nil
	switch {
	case failure.Stays:
		c.kept = conn
	case mayIdle && !slices.ContainsFunc(c.idle, lacksLeader):
		conn.lacksLeader = true
		c.idle = append(c.idle, conn)
	default:
		conn.release()
	}
}

func lacksLeader(c *conn) bool { return c.lacksLeader }
