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

// Proxies and firewalls drop idle connections, which would leave the next write in doubt.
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
	// abandon ends its reads and streams, and close its socket.
	abandon, close context.CancelFunc
	abandoned      context.Context

	mu    sync.Mutex
	calls int
	// claims counts its owners: the first, and an attempt that shares it with the session's stream.
	claims  int
	retired bool
	heardAt time.Time
	askedAt time.Time
}

// soleAttempt is a key in the context of an attempt that no other one overlaps. DialTimeout then covers TLS too, because
// a frozen member still accepts TCP.
type soleAttempt struct{}

// open returns a connection that the caller must retire or release.
func (c *Cluster) open(ctx context.Context, member *url.URL, addresses []netip.AddrPort) (*conn, error) {
	if ctx.Value(soleAttempt{}) != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.options.DialTimeout)
		defer cancel()
	}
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
	conn := &conn{url: member, address: address, plain: plain, cluster: question, close: close, claims: 1, heardAt: time.Now()}
	conn.abandoned, conn.abandon = context.WithCancel(closed)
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

// ask notes that a call begins, and returns how long earlier ones have had no answer.
func (c *conn) ask() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.askedAt.After(c.heardAt) {
		c.askedAt = time.Now()
	}
	return time.Since(c.askedAt)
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
	timer *time.Timer
	limit time.Duration
}

func (r timedReader) Read(into []byte) (int, error) {
	r.timer.Reset(r.limit)
	defer r.timer.Stop()
	return r.Reader.Read(into)
}

// run performs a call, and returns the metadata of the response.
func (c *conn) run(ctx context.Context, call exchange, token string) (http.Header, *Error) {
	metadata, failure := c.roundTrip(ctx, call, token)
	// The client has found its cluster, so the proxy is probably being reloaded.
	if failure != nil && failure.fromProxy() && c.cluster != question {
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
	silence := time.AfterFunc(cmp.Or(call.patience, math.MaxInt64), func() { cancel(ErrSilent) })
	defer silence.Stop()
	requestCtx, endRequest := c.plain.requestContext(ctx)
	defer endRequest()
	request, err := http.NewRequestWithContext(requestCtx, http.MethodPost, endpoint+call.method, call.body)
	if err != nil {
		return nil, broken(endpoint, err)
	}
	maps.Copy(request.Header, call.metadata)
	request.Header.Set("Content-Type", "application/grpc")
	request.Header.Set("Te", "trailers")
	request.Header.Set("User-Agent", "holdfast-go")
	request.Header.Set("Holdfast-Cluster", c.cluster)
	if token != "" {
		request.Header.Set("Token", token)
	}
	single, isSingle := call.body.(*singleBody)
	if isSingle {
		request.ContentLength = int64(headBytes + len(single.message))
	}
	response, err := c.transport.RoundTrip(request)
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
		c.update(func() { c.heardAt = time.Now() })
		return response.Header, status(endpoint, response.Header)
	}
	if !strings.HasPrefix(response.Header.Get("Content-Type"), "application/grpc") {
		return nil, notGRPC(endpoint, response.StatusCode)
	}
	if call.accepted != nil {
		call.accepted()
	}
	// The transport does not notice the end of ctx while it waits for an outbox.
	defer context.AfterFunc(ctx, func() { response.Body.Close() })()
	var body io.Reader = response.Body
	if call.patience > 0 {
		body = timedReader{body, silence, call.patience}
	}
	for {
		c.update(func() { c.heardAt = time.Now() })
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
