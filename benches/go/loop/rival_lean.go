// The lean clients. Each speaks its system's wire protocol, with the fewest requests that are correct, and sends each
// in one write. The usual libraries send more.
package main

import (
	"bufio"
	"crypto/tls"
	"encoding/binary"
	"io"
	"net"
)

var bigEndian = binary.BigEndian

type link struct {
	net.Conn
	in *bufio.Reader
}

func dial(address string) link {
	connection := must(net.Dial("tcp", hostAndPort(address)))
	return link{connection, bufio.NewReader(connection)}
}

// secured begins TLS if the cluster has it.
func (l link) secured(protocols ...string) link {
	settings := trust()
	if settings == nil {
		return l
	}
	settings.NextProtos = protocols
	connection := tls.Client(l.Conn, settings)
	return link{connection, bufio.NewReader(connection)}
}

func (l link) take(count int) []byte {
	bytes := make([]byte, count)
	must(io.ReadFull(l.in, bytes))
	return bytes
}

var works = map[string]work{
	"session":         contend(openSession, true),
	"lock-service":    contend(openLockService, true),
	"zookeeper":       contend(func(address string, name int, _ bool) rival { return openZookeeper(address, name, false) }, true),
	"zookeeper-ahead": contend(func(address string, name int, _ bool) rival { return openZookeeper(address, name, true) }, true),
	"consul":          contend(openConsul, false),
	"nats":            contend(openNats, false),
	"row":             contend(openRow, false),
	"advisory":        contend(openAdvisory, true),
}
