package rpc

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// maxResponseBytes bounds one message from a member.
const maxResponseBytes = 64 << 20

// Proxies and firewalls drop idle connections, which would delay the next call.
const maxIdle = 30 * time.Second

var (
	errSpent    = errors.New("the connection takes no more calls")
	errTooLarge = fmt.Errorf("a response has more than %d bytes", maxResponseBytes)
)

// question stands in place of a cluster's name. A member refuses such a call with the name of its own.
const question = "?"

// A conn is one HTTP/2 connection to one member. It never dials again, because another member might answer.
type conn struct {
	url       *url.URL
	address   netip.AddrPort
	transport *http.Transport
	plain     *watchedSocket
	// cluster is what its calls are meant for, or the question, and generation is that of the Cluster at its start.
	cluster    string
	generation int
	// isIdentified means that its member has confirmed that cluster. Until then, no password is sent.
	isIdentified atomic.Bool
	// lacksLeader means that it is idle after such a refusal. The Cluster's mutex guards it.
	lacksLeader bool
	// close ends closed, and with it the socket.
	closed context.Context
	close  context.CancelFunc
	// unansweredBytes is the size of the single requests whose response has not begun.
	unansweredBytes atomic.Int64

	mu    sync.Mutex
	calls int
	// claims counts its owners: the first, and an attempt that shares it with the session's stream.
	claims  int
	retired bool
	// heardAt is when any part of a response has last arrived, and servedAt the same for a message.
	heardAt, servedAt time.Time
	askedAt           time.Time
}

// open returns a connection that the caller must retire or release.
func (c *Cluster) open(ctx context.Context, member *url.URL, addresses []netip.AddrPort) (*conn, error) {
	dialed, address, err := c.dial(ctx, addresses)
	if err != nil {
		return nil, err
	}
	plain := &watchedSocket{Conn: dialed}
	socket, err := c.handshake(ctx, member, plain)
	if err != nil {
		plain.Close()
		c.avoid(address)
		return nil, err
	}
	var used atomic.Bool
	once := func(context.Context, string, string) (net.Conn, error) {
		if used.Swap(true) {
			return newSpentSocket(), nil
		}
		return socket, nil
	}
	var protocols http.Protocols
	protocols.SetHTTP2(true)
	protocols.SetUnencryptedHTTP2(true)
	closed, close := context.WithCancel(c.closed)
	context.AfterFunc(closed, func() { plain.Close() })
	conn := &conn{url: member, address: address, plain: plain, cluster: question, closed: closed, close: close, claims: 1, heardAt: time.Now()}
	conn.transport = &http.Transport{
		Protocols: &protocols, DialContext: once, DialTLSContext: once, DisableCompression: true,
	}
	return conn, nil
}

// retire closes the connection after its last call.
func (c *conn) retire() {
	c.update(func() { c.retired = true })
}

// claim keeps the connection open until release. It reports false, and does nothing, if that is retired.
func (c *conn) claim() (isOpen bool) {
	c.update(func() {
		if isOpen = !c.retired; isOpen {
			c.claims++
		}
	})
	return isOpen
}

func (c *conn) release() {
	c.update(func() {
		c.claims--
		c.retired = c.retired || c.claims == 0
	})
}

func (c *conn) update(change func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if change(); c.retired && c.calls == 0 {
		c.close()
	}
}

// usable reports whether the connection should take further calls.
func (c *conn) usable() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !c.retired && !c.plain.isBroken.Load() && time.Since(c.heardAt) < maxIdle
}

func (c *conn) isRetired() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.retired
}

// ask notes that a call begins, and returns when the first has begun since the latest response.
func (c *conn) ask() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.askedAt.After(c.heardAt) {
		c.askedAt = time.Now()
	}
	return c.askedAt
}

func (c *conn) noteHeard() {
	c.update(func() { c.heardAt = time.Now() })
}

func (c *conn) lastServed() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.servedAt
}

func (c *conn) lastHeard() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.heardAt
}

// unary makes a call without a login.
func (c *conn) unary(ctx context.Context, method string, request []byte) (response []byte, failure *Error) {
	keep := func(message []byte) bool { response = message; return true }
	_, failure = c.run(ctx, exchange{method: method, body: framed(request), receive: keep}, "")
	return response, failure
}

// An exchange is one gRPC call.
type exchange struct {
	method   string
	metadata http.Header
	// cluster, if set, is named instead of the connection's.
	cluster string
	// body has the framed requests.
	body io.Reader
	// receive gets each response, and returns whether the call continues.
	receive func(message []byte) bool
	// patience, if set, ends the call when no byte arrives for so long.
	patience time.Duration
	// accepted, if set, is called at the headers of the response.
	accepted func()
}

// A timedReader runs its timer only while it waits, so a slow consumer is not taken for a silent member.
type timedReader struct {
	io.Reader
	conn  *conn
	timer *time.Timer
	limit time.Duration
}

func (r timedReader) Read(into []byte) (int, error) {
	r.timer.Reset(r.limit)
	defer r.timer.Stop()
	count, err := r.Reader.Read(into)
	if count > 0 {
		r.conn.update(func() { r.conn.heardAt, r.conn.servedAt = time.Now(), time.Now() })
	}
	return count, err
}

// run performs a call, and returns the metadata of the response.
func (c *conn) run(ctx context.Context, call exchange, token string) (http.Header, *Error) {
	if call.cluster == "" {
		call.cluster = c.cluster
	}
	metadata, failure := c.roundTrip(ctx, call, token)
	if failure != nil && metadata.Get(writeFinal) != "" && failure.Cause == nil {
		failure.IsFinal = true
	}
	// The client has found its cluster, so the proxy is probably being reloaded.
	if failure != nil && failure.fromProxy() && call.cluster != question {
		failure.Code = Unavailable
	}
	return metadata, failure
}

func (c *conn) roundTrip(ctx context.Context, call exchange, token string) (http.Header, *Error) {
	endpoint := c.url.String()
	var retired bool
	c.update(func() { c.calls, retired = c.calls+1, c.retired })
	defer c.update(func() { c.calls-- })
	if retired {
		return nil, unsent(endpoint, errSpent)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	patience := cmp.Or(call.patience, math.MaxInt64)
	silence := time.AfterFunc(patience, func() { cancel(ErrSilent) })
	defer silence.Stop()
	requestCtx, endRequest := c.plain.requestContext(ctx)
	defer endRequest()
	single, isSingle := call.body.(*singleBody)
	if isSingle {
		requestCtx = c.plain.joinHead(requestCtx)
	}
	request, err := http.NewRequestWithContext(requestCtx, http.MethodPost, endpoint+call.method, call.body)
	if err != nil {
		return nil, broken(endpoint, err)
	}
	maps.Copy(request.Header, call.metadata)
	request.Header.Set("Content-Type", "application/grpc")
	request.Header.Set("Te", "trailers")
	request.Header.Set("User-Agent", "holdfast-go")
	request.Header.Set("Holdfast-Cluster", call.cluster)
	if token != "" {
		request.Header.Set("Token", token)
	}
	if isSingle {
		request.ContentLength = int64(headBytes + len(single.message))
	}
	c.unansweredBytes.Add(request.ContentLength)
	response, err := c.transport.RoundTrip(request)
	c.unansweredBytes.Add(-request.ContentLength)
	if err != nil {
		failure := broken(endpoint, cmp.Or(context.Cause(ctx), err))
		failure.NoEffect = isSingle && single.withdraw()
		if isSpent(err) {
			c.retire()
			failure = unsent(endpoint, errSpent)
		}
		return nil, failure
	}
	defer response.Body.Close()
	if response.Header.Get("Grpc-Status") != "" {
		c.noteHeard()
		return response.Header, status(endpoint, response.Header)
	}
	if !strings.HasPrefix(response.Header.Get("Content-Type"), "application/grpc") {
		return nil, notGRPC(endpoint, response.StatusCode)
	}
	if c.noteHeard(); call.accepted != nil {
		call.accepted()
	}
	// The transport does not notice the end of ctx while it waits for an outbox.
	defer context.AfterFunc(ctx, func() { response.Body.Close() })()
	for body := (timedReader{response.Body, c, silence, patience}); ; {
		message, err := readFrame(body)
		switch {
		case err == io.EOF:
			return response.Header, status(endpoint, response.Trailer)
		case err == errTooLarge:
			return nil, &Error{Endpoint: endpoint, Code: ResourceExhausted, Message: err.Error()}
		case err != nil:
			return response.Header, broken(endpoint, cmp.Or(context.Cause(ctx), err))
		case !call.receive(message):
			return response.Header, nil
		}
	}
}

// headBytes precede each message: a flag for compression, and its size.
const headBytes = 5

func appendHead(frames, message []byte) []byte {
	return binary.BigEndian.AppendUint32(append(frames, 0), uint32(len(message)))
}

// readFrame returns the next message, or io.EOF if the stream ends between two messages.
func readFrame(stream io.Reader) ([]byte, error) {
	var head [headBytes]byte
	if _, err := io.ReadFull(stream, head[:]); err != nil {
		return nil, err
	}
	size := binary.BigEndian.Uint32(head[1:])
	if head[0] != 0 {
		return nil, errors.New("a response is compressed")
	} else if size > maxResponseBytes {
		return nil, errTooLarge
	}
	message := make([]byte, size)
	if _, err := io.ReadFull(stream, message); err != nil {
		return nil, fmt.Errorf("a response is incomplete: %w", err)
	}
	return message, nil
}
