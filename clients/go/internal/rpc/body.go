package rpc

import (
	"errors"
	"net"
	"regexp"
	"sync"
)

var errWithdrawn = errors.New("the request was withdrawn")

// A singleBody is the only request of a call. net/http cannot rewind it, so it never sends the call again by itself.
// With a bytes.Reader it would, even after a reset with PROTOCOL_ERROR, which may follow the member's work.
type singleBody struct {
	message []byte

	mu                    sync.Mutex
	unread                net.Buffers
	wasRead, wasWithdrawn bool
}

func framed(message []byte) *singleBody {
	return &singleBody{message: message, unread: net.Buffers{appendHead(nil, message), message}}
}

func (b *singleBody) Read(into []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.wasWithdrawn {
		return 0, errWithdrawn
	}
	b.wasRead = true
	return b.unread.Read(into)
}

// withdraw reports whether no byte was sent. None is sent afterwards, although net/http may still try to.
func (b *singleBody) withdraw() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.wasWithdrawn = true
	return !b.wasRead
}

// refusedText matches the two errors by which HTTP/2 promises that a stream was not processed (RFC 9113, section 8.7).
// net/http has no types for them. If it changes their texts, such a write has an unknown outcome, which is safe.
var refusedText = regexp.MustCompile(`^(http2: Transport: cannot retry err \[)?` +
	`(stream error: stream ID \d+; REFUSED_STREAM|http2: Transport received Server's graceful shutdown GOAWAY)`)

// isSpent reports whether a call was not processed, and only needs a new connection. errSpent comes from an attempt to
// dial, which net/http makes only while it has not read from the body.
func isSpent(err error) bool {
	return errors.Is(err, errSpent) || refusedText.MatchString(err.Error())
}
