// Package rpc makes gRPC calls to the members of a cluster, over the HTTP/2 of net/http, with TLS, login and failover.
//
// Each Session stream has a connection of its own, so that no other call delays a renewal. All other calls share one.
package rpc

import (
	"context"
	"errors"
	"hash/maphash"
	"net/netip"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"holdfast.invalid/holdfast/internal/password"
)

// ErrSilent is the cause with which a silent member is given up.
var ErrSilent = errors.New("no response in time")

// Options describe a cluster and its user.
type Options struct {
	Endpoints []string
	TLS       TLS
	User      string
	Passwords *password.Source
	// DialTimeout limits a TCP connection, Timeout a Call, and Patience the wait for the addresses of a census.
	DialTimeout, Timeout, Patience time.Duration
	// Now reads a clock that counts suspension.
	Now func() time.Duration
	// TTL returns that of the session. HasDefaultTTL lets the cluster choose it.
	TTL           func() time.Duration
	HasDefaultTTL bool
	// ListedOrder keeps the order of endpoints and addresses, which is otherwise random.
	ListedOrder bool
	// GiveUp ends all holds if isReplaced returns true. The session must not attach between the two.
	GiveUp func(isReplaced func() bool)
	// Stalled moves the session if a stall affects it.
	Stalled func(*Stall)
	// Warn reports an event, and does not block.
	Warn func(event, text string, attributes ...any)
}

// A Cluster is safe for concurrent use.
type Cluster struct {
	options Options
	order   maphash.Seed
	closed  context.Context
	// Close ends all calls and connections.
	Close  context.CancelFunc
	writer writer
	// tookNanoseconds is the time of the latest successful attempt of a Call.
	tookNanoseconds atomic.Int64

	mu      sync.Mutex
	members []*url.URL
	login   *login
	session sessionLogin

	// shared is the channel of the calls, or nil. The next one goes to the member current, unless that is passed over.
	shared  *channel
	current int
	passed  map[int]bool

	stalls map[netip.AddrPort]avoidance

	// kept is for the next Session stream, or nil: the connection of one whose failure Stays, or the winner of its check.
	kept *conn
	// idle has the connections that wait for an attempt: those of the first census, and at most one without a leader.
	idle []*conn
	// busy has the addresses of each running attempt.
	busy map[*Line][]netip.AddrPort

	// resolved has the latest addresses of each host, and failed those that have failed, the latest last.
	resolved map[string][]netip.AddrPort
	failed   []netip.AddrPort
	// firstReached is the host of the session's first stream.
	firstReached netip.Addr

	home       string
	generation int
	census     *flight[struct{}]
	inquiry    *inquiry
	attached   bool
	// absent has the members that have not answered at the start, and strays the reported clusters by host.
	absent map[*url.URL]*Error
	strays map[string]string
}

// New checks the runtime's settings, the endpoints and the TLS files. It does not connect.
func New(options Options) (*Cluster, error) {
	if err := checkHTTP2(); err != nil {
		return nil, err
	}
	c := &Cluster{options: options, resolved: map[string][]netip.AddrPort{}, strays: map[string]string{}}
	c.order = maphash.MakeSeed()
	c.busy, c.passed, c.stalls = map[*Line][]netip.AddrPort{}, map[int]bool{}, map[netip.AddrPort]avoidance{}
	if err := c.SetEndpoints(options.Endpoints); err != nil {
		return nil, err
	}
	c.login = newLogin(options.User, options.Passwords, options.TTL)
	c.session.login = c.login
	c.closed, c.Close = context.WithCancel(context.Background())
	return c, nil
}

// SetEndpoints replaces the members for later connections.
func (c *Cluster) SetEndpoints(endpoints []string) error {
	if len(endpoints) == 0 {
		return errors.New("pass at least one endpoint")
	}
	var members []*url.URL
	for index, endpoint := range endpoints {
		member, err := parseEndpoint(endpoint, index+1, c.options.TLS)
		if err == nil && member.Scheme == "https" {
			_, err = c.options.TLS.config(member.Hostname())
		}
		if err != nil {
			return err
		}
		members = append(members, member)
	}
	slices.SortStableFunc(members, func(a, b *url.URL) int { return c.compare(a.Host, b.Host) })
	c.mu.Lock()
	defer c.mu.Unlock()
	c.members = members
	c.dropShared()
	return nil
}

// SetLogin replaces the credentials for later logins.
func (c *Cluster) SetLogin(user, text string) {
	passwords := password.Fixed(text)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.login.user != user {
		c.login = newLogin(user, passwords, c.options.TTL)
	}
	c.login.mu.Lock()
	defer c.login.mu.Unlock()
	c.login.passwords = passwords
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
