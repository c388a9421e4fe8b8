// As much of gRPC as a client needs that has one call at a time: HTTP/2 frames, HPACK for requests, and protobuf.
//
// The headers of responses are not decoded. A call that has failed ends without a message, which is fatal.
package main

import (
	"encoding/binary"
	"slices"
	"sync"
)

const (
	h2Data, h2Headers, h2Reset, h2Settings, h2Ping, h2GoAway, h2Window = 0, 1, 3, 4, 6, 7, 8
	h2EndStream, h2Ack, h2EndHeaders                                   = 1, 1, 4
	h2InitialWindowSetting                                             = 4
	// No measurement receives so much on one connection.
	h2WindowBytes = 1 << 30
	// The index of the newest entry in HPACK's dynamic table.
	hpackNewest = 62
	// A message begins with a flag and its length.
	grpcPrefixBytes = 5
)

type header struct{ name, value string }

type grpc struct {
	link
	common []header
	// The headers that the server has indexed, oldest first. They all fit into its table.
	indexed          []header
	lastStream       uint32
	unsent, received []byte
}

// authToken authenticates only once, because the check of a password is slow on purpose.
var authToken = sync.OnceValue(func() string {
	response := dialGrpc(endpoints[0]).call("/etcdserverpb.Auth/Authenticate", protobuf{}.text(1, user).text(2, password))
	return string(response.field(2))
})

func dialGrpc(address string) *grpc {
	c := &grpc{link: dial(address).secured("h2"), unsent: []byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")}
	scheme := "http"
	if trust() != nil {
		scheme = "https"
	}
	c.common = []header{
		{":method", "POST"}, {":scheme", scheme}, {":authority", hostAndPort(address)},
		{"content-type", "application/grpc"}, {"te", "trailers"},
	}
	c.queue(h2Settings, 0, 0, bigEndian.AppendUint32([]byte{0, h2InitialWindowSetting}, h2WindowBytes))
	c.queue(h2Window, 0, 0, bigEndian.AppendUint32(nil, h2WindowBytes))
	return c
}

func connectGrpc(address string) *grpc {
	c := dialGrpc(address)
	if user != "" {
		c.common = append(c.common, header{"token", authToken()})
	}
	return c
}

func (c *grpc) queue(kind, flags byte, stream uint32, payload []byte) {
	c.unsent = append(bigEndian.AppendUint32(c.unsent, uint32(len(payload))<<8|uint32(kind)), flags)
	c.unsent = append(bigEndian.AppendUint32(c.unsent, stream), payload...)
}

// appendHeader sends a header in full only the first time.
func (c *grpc) appendHeader(block []byte, it header) []byte {
	if at := slices.Index(c.indexed, it); at >= 0 {
		return append(block, 0x80|byte(hpackNewest+len(c.indexed)-1-at))
	}
	c.indexed = append(c.indexed, it)
	return appendHpackText(appendHpackText(append(block, 0x40), it.name), it.value)
}

func appendHpackText(block []byte, text string) []byte {
	const longLength = 0x7f
	block = append(block, byte(min(len(text), longLength)))
	if len(text) >= longLength {
		block = binary.AppendUvarint(block, uint64(len(text)-longLength))
	}
	return append(block, text...)
}

// begin opens the next stream. Those of a client have odd numbers.
func (c *grpc) begin(path string) {
	c.lastStream = (c.lastStream + 1) | 1
	block := c.appendHeader(make([]byte, 0, 16), header{":path", path})
	for _, it := range c.common {
		block = c.appendHeader(block, it)
	}
	c.queue(h2Headers, h2EndHeaders, c.lastStream, block)
}

// send leaves the message for the next write, which happens before the client waits.
func (c *grpc) send(request protobuf, flags byte) {
	c.queue(h2Data, flags, c.lastStream, append(bigEndian.AppendUint32([]byte{0}, uint32(len(request))), request...))
}

// readFrame returns whether the stream has ended.
func (c *grpc) readFrame() bool {
	if len(c.unsent) > 0 {
		must(c.Write(c.unsent))
		c.unsent = c.unsent[:0]
	}
	head := c.take(9)
	kind, flags, payload := head[3], head[4], c.take(int(bigEndian.Uint32(head)>>8))
	switch kind {
	case h2Data:
		c.received = append(c.received, payload...)
	case h2Reset, h2GoAway:
		require(false, "the server has ended the call: ", payload)
	case h2Settings, h2Ping:
		if kind == h2Settings {
			payload = nil
		}
		if flags&h2Ack == 0 {
			c.queue(kind, h2Ack, 0, payload)
		}
	}
	return kind == h2Headers && flags&h2EndStream != 0
}

// receive returns the next message of the stream.
func (c *grpc) receive() protobuf {
	for {
		if len(c.received) >= grpcPrefixBytes {
			if end := grpcPrefixBytes + int(bigEndian.Uint32(c.received[1:])); len(c.received) >= end {
				response := c.received[grpcPrefixBytes:end]
				c.received = c.received[end:]
				return response
			}
		}
		require(!c.readFrame(), "a call has failed")
	}
}

func (c *grpc) call(path string, request protobuf) protobuf {
	c.begin(path)
	c.send(request, h2EndStream)
	response := c.receive()
	for !c.readFrame() {
	}
	return response
}

// A protobuf is a message whose fields are varints or have a length.
type protobuf []byte

func (p protobuf) number(field byte, value uint64) protobuf {
	return binary.AppendUvarint(append(p, field<<3), value)
}

func (p protobuf) text(field byte, value string) protobuf {
	return append(binary.AppendUvarint(append(p, field<<3|2), uint64(len(value))), value...)
}

func (p protobuf) nested(field byte, value protobuf) protobuf { return p.text(field, string(value)) }

// field returns the encoded value, or nil if it is absent.
func (p protobuf) field(wanted uint64) protobuf {
	for len(p) > 0 {
		tag, start := binary.Uvarint(p)
		first, size := binary.Uvarint(p[start:])
		end := start + size
		if tag&7 == 2 {
			start, end = end, end+int(first)
		}
		if tag>>3 == wanted {
			return p[start:end]
		}
		p = p[end:]
	}
	return nil
}

func (p protobuf) varint() uint64 {
	value, _ := binary.Uvarint(p)
	return value
}
