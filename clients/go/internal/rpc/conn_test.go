package rpc

import (
	"context"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"net/url"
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
	breaks := 0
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
				// Rarely, net/http has not yet listed its connection for the second call, which is then not sent.
			}
		}
		socket := <-accepted
		// If the calls are cancelled before the break, no caller of net/http can avoid its race.
		if ctx.Err() == nil {
			breaks++
			socket.Close()
		}
		for range calls {
			if <-failures == nil {
				t.Error("a call has succeeded without an answer")
			}
		}
		cancel()
		socket.Close()
		conn.retire()
	}
	if breaks < rounds/2 {
		t.Errorf("only %d connections had all their calls", breaks)
	}
}

func TestALongDialTimeoutKeepsNoCallAtASilentMember(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	member := &url.URL{Scheme: "http", Host: silent.Addr().String()}
	cluster := &Cluster{closed: t.Context(), options: Options{DialTimeout: time.Hour, Patience: time.Millisecond}}
	ctx, cancel := context.WithTimeout(context.WithValue(t.Context(), soleAttempt{}, true), time.Minute)
	defer cancel()
	conn, err := cluster.open(ctx, member, []netip.AddrPort{netip.MustParseAddrPort(member.Host)})
	if err != nil {
		t.Fatal(err)
	}
	failure := cluster.identify(ctx, conn)
	if failure == nil || ctx.Err() != nil {
		t.Fatalf("the attempt has ended with %v, and its caller with %v", failure, ctx.Err())
	}
}
