package rpc

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strings"
	"sync/atomic"
)

// maxResponseBytes bounds one message from a member.
const maxResponseBytes = 64 << 20

// A conn is an HTTP/2 connection to one member. It is dialed on first use.
type conn struct {
	url       *url.URL
	options   *Options
	transport *http.Transport
	// close ends the sockets at once. The transport itself can close only idle ones.
	close  context.CancelFunc
	closed context.Context
}

func (c *Cluster) newConn(member int) *conn {
	conn := &conn{url: c.members[member], options: &c.options}
	conn.closed, conn.close = context.WithCancel(c.closed)
	var protocols http.Protocols
	protocols.SetHTTP2(true)
	protocols.SetUnencryptedHTTP2(true)
	conn.transport = &http.Transport{
		Protocols:          &protocols,
		DialContext:        conn.dial,
		DialTLSContext:     conn.dial,
		DisableCompression: true,
		HTTP2:              &http.HTTP2Config{SendPingTimeout: c.options.Timeout, PingTimeout: c.options.Timeout},
	}
	return conn
}

func (c *conn) dial(_ context.Context, network, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(c.closed, c.options.DialTimeout)
	defer cancel()
	raw, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	plain := socket{raw, context.AfterFunc(c.closed, func() { raw.Close() })}
	if c.url.Scheme == "http" {
		return plain, nil
	}
	secure, err := c.handshake(ctx, plain)
	if err != nil {
		plain.Close()
		return nil, err
	}
	return secure, nil
}

func (c *conn) handshake(ctx context.Context, plain net.Conn) (*tls.Conn, error) {
	config, err := c.options.TLS.config(c.url.Hostname())
	if err != nil {
		return nil, err
	}
	secure := tls.Client(plain, config)
	if err := secure.HandshakeContext(ctx); err != nil {
		return nil, fmt.Errorf("TLS handshake: %w", err)
	}
	if secure.ConnectionState().NegotiatedProtocol != "h2" {
		return nil, errors.New("the server does not offer HTTP/2")
	}
	return secure, nil
}

// A socket is closed with its conn at the latest.
type socket struct {
	net.Conn
	detach func() bool
}

func (s socket) Close() error {
	s.detach()
	return s.Conn.Close()
}

// An exchange is one gRPC call.
type exchange struct {
	method   string
	metadata http.Header
	// body has the framed requests.
	body io.Reader
	// receive gets each response, and returns whether the call continues.
	receive func(message []byte) bool
}

// run performs a call, and returns the metadata of the response.
func (c *conn) run(ctx context.Context, call exchange, token string) (http.Header, *Error) {
	endpoint := c.url.String()
	var connected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }}
	ctx = httptrace.WithClientTrace(ctx, trace)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, endpoint+call.method, call.body)
	if err != nil {
		return nil, broken(endpoint, err)
	}
	maps.Copy(request.Header, call.metadata)
	request.Header.Set("Content-Type", "application/grpc")
	request.Header.Set("Te", "trailers")
	request.Header.Set("User-Agent", "holdfast-go")
	// A member without a leader then refuses the call, so that another one is tried.
	request.Header.Set("Hasleader", "true")
	if token != "" {
		request.Header.Set("Token", token)
	}
	response, err := c.transport.RoundTrip(request)
	if err != nil {
		failure := broken(endpoint, err)
		failure.NoEffect = !connected.Load()
		return nil, failure
	}
	defer response.Body.Close()
	if response.Header.Get("Grpc-Status") != "" {
		return response.Header, status(endpoint, response.Header)
	}
	if !strings.HasPrefix(response.Header.Get("Content-Type"), "application/grpc") {
		return nil, broken(endpoint, fmt.Errorf("the response is not gRPC, but HTTP status %d", response.StatusCode))
	}
	for {
		message, err := readFrame(response.Body)
		switch {
		case err == io.EOF:
			return response.Header, status(endpoint, response.Trailer)
		case err != nil:
			return nil, broken(endpoint, err)
		case !call.receive(message):
			return response.Header, nil
		}
	}
}

func appendFrame(frames, message []byte) []byte {
	return append(binary.BigEndian.AppendUint32(append(frames, 0), uint32(len(message))), message...)
}

// readFrame returns the next message, or io.EOF if the stream ends between two messages.
func readFrame(stream io.Reader) ([]byte, error) {
	var head [5]byte
	if _, err := io.ReadFull(stream, head[:]); err != nil {
		return nil, err
	}
	size := binary.BigEndian.Uint32(head[1:])
	if head[0] != 0 || size > maxResponseBytes {
		return nil, fmt.Errorf("a response is compressed or has more than %d bytes", maxResponseBytes)
	}
	message := make([]byte, size)
	if _, err := io.ReadFull(stream, message); err != nil {
		return nil, fmt.Errorf("a response is incomplete: %w", err)
	}
	return message, nil
}
