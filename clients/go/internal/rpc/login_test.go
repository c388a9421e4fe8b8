package rpc

import (
	"net"
	"net/netip"
	"net/url"
	"testing"
	"time"

	"holdfast.invalid/holdfast/internal/password"
)

func TestEachConnectionHasOneLoginUpToALimit(t *testing.T) {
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
	for number := range maxLogins + 1 {
		conn, err := cluster.open(t.Context(), member, []netip.AddrPort{netip.MustParseAddrPort(member.Host)})
		if err != nil {
			t.Fatal(err)
		}
		for range 2 {
			if got := l.joinOrBegin(conn); got != l.running[number%maxLogins] || len(l.running) != min(number+1, maxLogins) {
				t.Fatalf("a caller on connection %d waits for the wrong one of %d logins", number, len(l.running))
			}
		}
	}
}
