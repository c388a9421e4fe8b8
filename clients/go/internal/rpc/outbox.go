package rpc

import (
	"bytes"
	"errors"
	"io"
	"sync"
)

// maxUnsentBytes bounds the messages that wait for a member that does not read. Beyond it, the stream fails.
const maxUnsentBytes = 64 << 20

var errBacklog = errors.New("the member does not read its requests")

// An Outbox is the sending half of a stream. Send never blocks, and messages that wait together share a write.
type Outbox struct {
	mu      sync.Mutex
	changed sync.Cond
	unsent  bytes.Buffer
	err     error
}

// NewOutbox returns an empty outbox.
func NewOutbox() *Outbox {
	outbox := &Outbox{}
	outbox.changed.L = &outbox.mu
	return outbox
}

// Send appends a message. It is dropped if the stream has failed.
func (o *Outbox) Send(message []byte) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.err == nil && o.unsent.Len() > maxUnsentBytes {
		o.err = errBacklog
	}
	if o.err == nil {
		o.unsent.Write(append(appendHead(o.unsent.AvailableBuffer(), message), message...))
	}
	o.changed.Signal()
}

// Read waits for unsent bytes.
func (o *Outbox) Read(into []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for o.err == nil && o.unsent.Len() == 0 {
		o.changed.Wait()
	}
	if o.err != nil {
		return 0, o.err
	}
	return o.unsent.Read(into)
}

// Close makes Read fail.
func (o *Outbox) Close() error {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.err = io.ErrClosedPipe
	o.changed.Broadcast()
	return nil
}
