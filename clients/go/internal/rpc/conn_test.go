package rpc

import (
	"context"
	"encoding/binary"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"net/url"
	"sync/atomic"
	"testing"
	"time"
)

// The first call that fails cancels the others. This also needs the race detector.
func TestAllCallsEndWhenTheyAreCancelledAsTheirConnectionBreaks(t *testing.T) {
	const rounds, calls = 100, 8
	arrived := make(chan struct{})
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		arrived <- struct{}{}
		<-r.Context().Done()
	}))
	server.Config.Protocols = new(http.Protocols)
	server.Config.Protocols.SetUnencryptedHTTP2(true)
	accepted := make(chan net.Conn, 1)
	server.Config.ConnContext = func(ctx context.Context, socket net.Conn) context.Context {
		accepted <- socket
		return ctx
	}
	server.Start()
	defer server.Close()
	member := &url.URL{Scheme: "http", Host: server.Listener.Addr().String()}
	cluster := &Cluster{closed: t.Context(), options: Options{DialTimeout: time.Minute}}
	for range rounds {
		conn, err := cluster.open(t.Context(), member, []netip.AddrPort{netip.MustParseAddrPort(member.Host)})
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		failures := make(chan *Error, calls)
		for range calls {
			go func() {
				_, failure := conn.unary(ctx, "/hang", nil)
				cancel()
				failures <- failure
			}()
			select {
			case <-arrived:
			case <-ctx.Done():
				t.Fatalf("a call has failed before the break: %v", <-failures)
			}
		}
		socket := <-accepted
		socket.Close()
		for range calls {
			if <-failures == nil {
				t.Error("a call has succeeded without an answer")
			}
		}
		cancel()
		conn.retire()
	}
}

// idleConn returns an unused connection to a server that takes so many calls at once.
func idleConn(t *testing.T, scheme string, maxCalls int) *conn {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/grpc")
		if r.URL.Path == "/hang" {
			w.(http.Flusher).Flush()
			<-r.Context().Done()
		}
		w.Header().Set("Grpc-Status", "0")
	}))
	server.Config.HTTP2 = &http.HTTP2Config{MaxConcurrentStreams: maxCalls}
	options := Options{DialTimeout: time.Minute}
	if scheme == "https" {
		server.EnableHTTP2 = true
		server.StartTLS()
		options.TLS.Base = server.Client().Transport.(*http.Transport).TLSClientConfig
	} else {
		server.Config.Protocols = new(http.Protocols)
		server.Config.Protocols.SetUnencryptedHTTP2(true)
		server.Start()
	}
	t.Cleanup(server.Close)
	member := &url.URL{Scheme: scheme, Host: server.Listener.Addr().String()}
	cluster := &Cluster{closed: t.Context(), options: options}
	conn, err := cluster.open(t.Context(), member, []netip.AddrPort{netip.MustParseAddrPort(member.Host)})
	if err != nil {
		t.Fatal(err)
	}
	return conn
}

// busyConn returns such a connection with one unanswered call.
func busyConn(t *testing.T, scheme string, maxCalls int) *conn {
	conn := idleConn(t, scheme, maxCalls)
	accepted, ended := make(chan struct{}), make(chan *Error, 1)
	go func() {
		_, failure := conn.run(t.Context(), exchange{method: "/hang", body: framed(nil), accepted: func() { close(accepted) }}, "")
		ended <- failure
	}()
	select {
	case <-accepted:
	case failure := <-ended:
		t.Fatalf("the first call has ended with %v", failure)
	}
	return conn
}

func TestAConnectionThatIsNotListedYetTakesCalls(t *testing.T) {
	for _, scheme := range []string{"http", "https"} {
		t.Run(scheme, func(t *testing.T) {
			conn := busyConn(t, scheme, 100)
			// The first round may precede the listing.
			for range 3 {
				// This takes a connection off the list of net/http, and leaves it open while it has a call.
				conn.transport.CloseIdleConnections()
				if _, failure := conn.unary(t.Context(), "/answer", nil); failure != nil {
					t.Fatal(failure)
				}
			}
			if !conn.usable() {
				t.Error("the connection is given up")
			}
		})
	}
}

func TestAFullConnectionIsSpentAndSendsNothing(t *testing.T) {
	for _, scheme := range []string{"http", "https"} {
		t.Run(scheme, func(t *testing.T) {
			conn := busyConn(t, scheme, 1)
			_, failure := conn.unary(t.Context(), "/answer", nil)
			if failure == nil || failure.Cause != errSpent || !failure.NoEffect {
				t.Fatalf("the call has ended with %#v", failure)
			}
			if conn.usable() {
				t.Error("the connection is still in use")
			}
		})
	}
}

// A headCounter counts the writes that consist of one HEADERS frame.
type headCounter struct {
	net.Conn
	loneHeads atomic.Int64
}

func (s *headCounter) Write(from []byte) (int, error) {
	const prefixBytes, headers = 9, 1
	if lengthAndType := uint32(len(from)-prefixBytes)<<8 | headers; binary.BigEndian.Uint32(from) == lengthAndType {
		s.loneHeads.Add(1)
	}
	return s.Conn.Write(from)
}

func TestTheHeadOfACallLeavesWithItsBody(t *testing.T) {
	conn := idleConn(t, "http", 100)
	socket := &headCounter{Conn: conn.plain.Conn}
	conn.plain.Conn = socket
	for range 5 {
		if _, failure := conn.unary(t.Context(), "/answer", []byte("request")); failure != nil {
			t.Fatal(failure)
		}
	}
	if count := socket.loneHeads.Load(); count > 0 {
		t.Errorf("%d heads have taken a write of their own", count)
	}
}
