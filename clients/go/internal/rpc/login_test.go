package rpc

import (
	"net"
	"net/netip"
	"net/url"
	"slices"
	"testing"
	"time"

	"holdfast.invalid/holdfast/internal/password"
)

func TestEachConnectionHasOneLoginAndAtTheLimitReplacesTheNewest(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	member := &url.URL{Scheme: "http", Host: silent.Addr().String()}
	cluster := &Cluster{closed: t.Context(), options: Options{DialTimeout: time.Minute}}
	l := newLogin("app", password.Fixed("secret"), nil)
	l.mu.Lock()
	defer l.mu.Unlock()
	var begun []*loginCall
	for number := range maxLogins + 1 {
		conn, err := cluster.open(t.Context(), member, []netip.AddrPort{netip.MustParseAddrPort(member.Host)})
		if err != nil {
			t.Fatal(err)
		}
		begun = append(begun, l.joinOrBegin(conn))
		if own := begun[number]; own.conn != conn || l.joinOrBegin(conn) != own {
			t.Fatalf("the callers on connection %d do not share a login there", number)
		}
	}
	replaced := begun[maxLogins-1]
	if replaced.failure == nil || !slices.Equal(l.running, slices.Delete(begun, maxLogins-1, maxLogins)) {
		t.Fatal("the newest login, and only that, must fail")
	}
	<-replaced.done
}
