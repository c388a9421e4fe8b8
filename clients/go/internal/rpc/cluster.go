// Package rpc makes gRPC calls to the members of a cluster, over the HTTP/2 of net/http, with TLS, login and failover.
//
// Each Session stream has a connection of its own, so that no other call delays a renewal. All other calls share one.
package rpc

import (
	"cmp"
	"context"
	"errors"
	"net/netip"
	"net/url"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

// ErrSilent is the cause with which a silent member is given up, also by the caller of Session.
var ErrSilent = errors.New("no answer in time")

var errStreamEnded = errors.New("the member has ended the stream")

// Options describe a cluster and its user.
type Options struct {
	Endpoints      []string
	TLS            TLS
	User, Password string
	// DialTimeout limits a connection and its handshake, Timeout a Call, and Patience one attempt of a read.
	DialTimeout, Timeout, Patience time.Duration
	// Bound reports whether holds or an attached session keep the client from following a new cluster.
	Bound func() bool
	// Warn reports an event, and does not block.
	Warn func(event, text string, attributes ...any)
}

// A Cluster is safe for concurrent use.
type Cluster struct {
	options Options
	closed  context.Context
	// Close ends all calls and connections.
	Close context.CancelFunc

	mu      sync.Mutex
	members []*url.URL
	// A session stays with the login that has opened it.
	login, sessionLogin *login

	// shared is the connection of the calls, or nil. The next one goes to the member current.
	shared     *conn
	connecting *flight[*conn]
	current    int

	// resolved has the latest addresses of each host, and failed those that have failed, the latest last.
	resolved map[string][]netip.AddrPort
	failed   []netip.AddrPort

	home       string
	generation int
	census     *flight[struct{}]
	// absent has the members that have not answered at the start, and strays the reported clusters by host.
	absent map[*url.URL]*Error
	strays map[string]string
}

// New checks the endpoints and the TLS files. It does not connect.
func New(options Options) (*Cluster, error) {
	c := &Cluster{options: options, resolved: map[string][]netip.AddrPort{}, strays: map[string]string{}}
	if err := c.SetEndpoints(options.Endpoints); err != nil {
		return nil, err
	}
	c.login = &login{user: options.User, password: options.Password}
	c.sessionLogin = c.login
	c.closed, c.Close = context.WithCancel(context.Background())
	return c, nil
}

// SetEndpoints replaces the members for later connections.
func (c *Cluster) SetEndpoints(endpoints []string) error {
	if len(endpoints) == 0 {
		return errors.New("give at least one endpoint")
	}
	var members []*url.URL
	for _, endpoint := range endpoints {
		member, err := parseEndpoint(endpoint, c.options.TLS)
		if err == nil && member.Scheme == "https" {
			_, err = c.options.TLS.config(member.Hostname())
		}
		if err != nil {
			return err
		}
		members = append(members, member)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.members = members; c.shared != nil {
		c.shared.retire()
	}
	return nil
}

// SetLogin replaces the credentials for later logins.
func (c *Cluster) SetLogin(user, password string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.login.user != user {
		c.login = &login{user: user}
	}
	c.login.mu.Lock()
	defer c.login.mu.Unlock()
	c.login.password = password
}

// Size returns the number of members.
func (c *Cluster) Size() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.members)
}

// Endpoint returns the URL of a member. Their numbers wrap around.
func (c *Cluster) Endpoint(member int) string { return c.member(member).String() }

func (c *Cluster) member(number int) *url.URL {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.members[number%len(c.members)]
}

// Session runs a Session stream until it fails, ctx ends or receive returns an error. It never returns nil.
func (c *Cluster) Session(ctx context.Context, member int, opens bool, outbox *Outbox, receive func([]byte) error) *Error {
	defer outbox.Close()
	conn, failure := c.connect(ctx, c.member(member))
	if failure != nil {
		return failure
	}
	defer conn.retire()
	// Now, because the next stream may start before this one has ended.
	c.avoid(conn.address)
	c.mu.Lock()
	if opens || c.sessionLogin.user == "" {
		c.sessionLogin = c.login
	}
	login := c.sessionLogin
	c.current = member
	c.mu.Unlock()

	var err error
	_, failure = login.run(ctx, conn, exchange{method: wire.SessionMethod, body: outbox, receive: func(message []byte) bool {
		err = receive(message)
		return err == nil
	}})
	failure = cmp.Or(failure, broken(conn.url.String(), cmp.Or(err, errStreamEnded)))
	c.mu.Lock()
	shared, isFormer := c.shared, login != c.login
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
