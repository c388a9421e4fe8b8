package rpc

import (
	"context"
	"net"
	"net/http/httptrace"
	"sync"
	"sync/atomic"
)

// A watchedSocket knows that it is broken before net/http does. It also sends the head of a call together with its body,
// which net/http writes separately.
type watchedSocket struct {
	net.Conn
	isBroken atomic.Bool
	// expectsHead is set while net/http encodes a head that a body will follow at once.
	expectsHead atomic.Bool

	writing sync.Mutex
	unsent  []byte
}

func (s *watchedSocket) Read(into []byte) (int, error) {
	count, err := s.Conn.Read(into)
	if err != nil {
		s.isBroken.Store(true)
	}
	return count, err
}

func (s *watchedSocket) Write(from []byte) (int, error) {
	s.writing.Lock()
	defer s.writing.Unlock()
	if s.expectsHead.Swap(false) {
		s.unsent = append(s.unsent, from...)
		return len(from), nil
	}
	all := from
	if s.unsent != nil {
		all, s.unsent = append(s.unsent, from...), nil
	}
	count, err := s.Conn.Write(all)
	if err != nil {
		s.isBroken.Store(true)
	}
	return max(0, count-(len(all)-len(from))), err
}

// joinHead returns the context for a request whose body is ready. Its head leaves with the next write, which is that body,
// or the reset of its stream. net/http reports the fields of a head under the lock that its write has too.
func (s *watchedSocket) joinHead(ctx context.Context) context.Context {
	return httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		WroteHeaderField: func(string, []string) { s.expectsHead.Store(true) },
	})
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

// A spentSocket answers each further dial of net/http, and leads nowhere.
//
// net/http lists a connection only after it has started the first call, so a quick second call may dial although the
// connection is sound. An error would fail that call. With a socket, net/http looks again and discards it if the
// connection takes calls. Otherwise it writes the preface of HTTP/2, and the call fails with errSpent.
//
// No call may begin while the first one still dials: net/http could prefer this socket, and send neither.
type spentSocket struct{ net.Conn }

func newSpentSocket() spentSocket {
	near, far := net.Pipe()
	far.Close()
	return spentSocket{near}
}

func (spentSocket) Write([]byte) (int, error) { return 0, errSpent }
