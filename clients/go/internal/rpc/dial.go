package rpc

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"time"
)

const (
	// If DNS takes longer than refreshTimeout, its previous answer is used.
	refreshTimeout = 250 * time.Millisecond
	// stagger is the hedging delay between the addresses of a name.
	stagger       = 250 * time.Millisecond
	maxRemembered = 1024
)

// addresses returns those of an endpoint, from the one that has not failed for longest. Avoided ones come last.
func (c *Cluster) addresses(ctx context.Context, member *url.URL) ([]netip.AddrPort, error) {
	c.mu.Lock()
	var impatient <-chan time.Time
	if c.resolved[member.Host] != nil {
		impatient = time.After(refreshTimeout)
	}
	c.mu.Unlock()
	refreshed := make(chan error, 1)
	go func() { refreshed <- c.resolve(member) }()
	var err error
	select {
	case err = <-refreshed:
	case <-impatient:
	case <-ctx.Done():
		return nil, ErrSilent
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.resolved[member.Host] == nil {
		return nil, err
	}
	rank := func(address netip.AddrPort) int {
		if c.isAvoided(address) {
			return maxRemembered
		}
		return slices.Index(c.failed, address)
	}
	byFailure := func(a, b netip.AddrPort) int { return rank(a) - rank(b) }
	return slices.SortedStableFunc(slices.Values(c.resolved[member.Host]), byFailure), nil
}

func (c *Cluster) resolve(member *url.URL) error {
	hosts, err := net.DefaultResolver.LookupNetIP(c.closed, "ip", member.Hostname())
	if err != nil {
		return err
	}
	port, err := strconv.ParseUint(member.Port(), 10, 16)
	if err != nil {
		return err
	}
	var found []netip.AddrPort
	for _, host := range hosts {
		if address := netip.AddrPortFrom(host.Unmap(), uint16(port)); !slices.Contains(found, address) {
			found = append(found, address)
		}
	}
	slices.SortStableFunc(found, func(a, b netip.AddrPort) int { return c.compare(a.String(), b.String()) })
	c.mu.Lock()
	defer c.mu.Unlock()
	c.resolved[member.Host] = found
	return nil
}

// AddressCounts returns how many addresses each endpoint has. Only one family of a name counts, because a member may
// have an address in each.
func (c *Cluster) AddressCounts() (counts []int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, member := range c.members {
		families := map[bool]int{}
		for _, address := range c.resolved[member.Host] {
			families[address.Addr().Is4()]++
		}
		counts = append(counts, max(families[true], families[false], 1))
	}
	return counts
}

// AddressCount returns the sum of AddressCounts.
func (c *Cluster) AddressCount() (sum int) {
	for _, count := range c.AddressCounts() {
		sum += count
	}
	return sum
}

// avoid makes an address the last of its name.
func (c *Cluster) avoid(address netip.AddrPort) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.failed = append(slices.DeleteFunc(c.failed, func(it netip.AddrPort) bool { return it == address }), address)
	c.failed = c.failed[max(len(c.failed)-maxRemembered, 0):]
}

// dial connects to the first of the addresses that accepts.
func (c *Cluster) dial(ctx context.Context, addresses []netip.AddrPort) (net.Conn, netip.AddrPort, error) {
	ctx, cancel := context.WithTimeout(ctx, c.options.DialTimeout)
	defer cancel()
	type result struct {
		socket  net.Conn
		address netip.AddrPort
		err     error
	}
	results := make(chan result)
	try := func(address netip.AddrPort) {
		socket, err := new(net.Dialer).DialContext(ctx, "tcp", address.String())
		if err != nil {
			c.avoid(address)
		}
		select {
		case results <- result{socket, address, err}:
		case <-ctx.Done():
			if err == nil {
				socket.Close()
			}
		}
	}
	for started, failed := 0, 0; ; {
		if started < len(addresses) {
			go try(addresses[started])
			started++
		}
		select {
		case r := <-results:
			if failed++; r.err == nil || failed == len(addresses) {
				return r.socket, r.address, r.err
			}
		case <-time.After(stagger):
		case <-ctx.Done():
			return nil, netip.AddrPort{}, ErrSilent
		}
	}
}

func (c *Cluster) handshake(ctx context.Context, member *url.URL, plain net.Conn) (net.Conn, error) {
	if member.Scheme == "http" {
		return plain, nil
	}
	config, err := c.options.TLS.config(member.Hostname())
	if err != nil {
		return nil, err
	}
	secure := tls.Client(plain, config)
	if err := secure.HandshakeContext(ctx); err != nil {
		if errors.As(err, &x509.UnknownAuthorityError{}) {
			err = fmt.Errorf("%w: pass the members' CA as CACert, or set ETCDCTL_CACERT", err)
		}
		return nil, fmt.Errorf("TLS handshake: %w", err)
	}
	if secure.ConnectionState().NegotiatedProtocol != "h2" {
		return nil, errors.New("the server does not offer HTTP/2")
	}
	return secure, nil
}
