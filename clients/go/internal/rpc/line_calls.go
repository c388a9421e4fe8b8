package rpc

// Calls on the connection of a Session stream that was attached. They never dial.

import "context"

// Claim keeps the connection open until Release, even after the stream. It reports false if that is too late.
func (l *Line) Claim() bool { return l.conn.claim() }

// Release ends a claim.
func (l *Line) Release() { l.conn.release() }

// Call makes one attempt as the session's user, and ignores the response.
func (l *Line) Call(ctx context.Context, method string, request []byte) *Error {
	call := exchange{method: method, body: framed(request), receive: func([]byte) bool { return true }}
	_, failure := l.login.run(ctx, l.conn, call)
	return failure
}
