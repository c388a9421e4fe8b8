package rpc

import (
	"context"
	"net"
	"sync/atomic"
)

// A watchedSocket knows that it is broken before net/http does.
type watchedSocket struct {
	net.Conn
	isBroken atomic.Bool
}

func (s *watchedSocket) Read(into []byte) (int, error) {
	count, err := s.Conn.Read(into)
	if err != nil {
		s.isBroken.Store(true)
	}
	return count, err
}

func (s *watchedSocket) Write(from []byte) (int, error) {
	count, err := s.Conn.Write(from)
	if err != nil {
		s.isBroken.Store(true)
	}
	return count, err
}

// requestContext ends with ctx, unless the socket has broken, which ends the request anyway. If a request is cancelled
// just then, net/http has a data race (golang/go#73522), which fails the tests of applications that use the detector.
func (s *watchedSocket) requestContext(ctx context.Context) (context.Context, context.CancelFunc) {
	if ctx.Err() != nil {
		return context.WithCancel(ctx)
	}
	own, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() {
		if !s.isBroken.Load() {
			cancel()
		}
	})
	return own, func() {
		stop()
		cancel()
	}
}
