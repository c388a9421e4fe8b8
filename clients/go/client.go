package holdfast

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"holdfast.invalid/holdfast/internal/protocol"
	"holdfast.invalid/holdfast/internal/rpc"
)

// A Client has one session with a cluster. It is safe for concurrent use.
type Client struct {
	config  Config
	cluster *rpc.Cluster
	session *session
	close   func() error
}

// Connect opens a session. ctx limits only this call.
//
// It fails at once with a wrong Config or login, and otherwise when each endpoint has failed and [Config.Timeout] has
// passed. Afterwards the client reconnects by itself until [Client.Close].
func Connect(ctx context.Context, config Config) (*Client, error) {
	config, err := config.completed()
	if err != nil {
		return nil, invalid("%w", err)
	}
	cluster, err := rpc.New(rpc.Options{
		Endpoints:   config.Endpoints,
		TLS:         rpc.TLS{Base: config.TLS, CACert: config.CACert, Cert: config.Cert, Key: config.Key},
		User:        config.User,
		Password:    config.Password,
		DialTimeout: config.DialTimeout,
		Timeout:     config.Timeout,
	})
	if err != nil {
		return nil, invalid("%w", err)
	}
	c := &Client{config: config, cluster: cluster, session: startSession(config, cluster)}
	c.close = sync.OnceValue(c.shutDown)
	select {
	case err = <-c.session.opened:
	case <-ctx.Done():
		err = errors.Join(ctx.Err(), c.session.outage())
	}
	if err != nil {
		c.session.halt()
		return nil, err
	}
	return c, nil
}

// Close ends all waits and the contexts of all holds with [ErrClosed]. When all work has returned and every [Held]
// is released, it revokes the lease. Call it before the process exits, so that no lock stays taken for a TTL.
//
// It waits for at most [Config.Grace] plus [Config.Timeout]. After an error, the client is closed as well, and the
// remaining locks are freed when the lease expires. Further calls return the same result.
func (c *Client) Close() error {
	return c.close()
}

func (c *Client) shutDown() error {
	s := c.session
	defer s.halt()
	s.mu.Lock()
	s.closed = true
	for _, held := range s.holds {
		if held.granted {
			held.end(ErrClosed)
		} else {
			s.abandon(held, ErrClosed)
		}
	}
	s.step(protocol.Close{})
	s.mu.Unlock()

	select {
	case err := <-s.stopped:
		return err
	case <-time.After(c.config.Grace + c.config.Timeout):
	}
	outage := s.outage()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, held := range s.holds {
		return fmt.Errorf("holdfast: %q was not released, and stays taken until the lease expires", held.name())
	}
	return errors.Join(errors.New("holdfast: the lease was not revoked, and expires by itself"), outage)
}
