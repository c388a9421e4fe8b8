// Package ledger decides what the holder of a lock must do with the record of one id. It uses no clock or I/O.
//
//	Read --> [Grant] --> Write(started) --> the work --> [Grant] --> Write(result)
//	  '--> done elsewhere, or exhausted
//
// A step stays the same until its answer is reported, so the caller can repeat it after any doubt. Each write compares
// the record's revision. If that fails, a read shows whether an earlier copy of the same write was applied.
package ledger

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"holdfast.invalid/holdfast/internal/defect"
)

// The lease of a start is renewed each TTL, and the lock can outlast a missed renewal by another.
const spareTTLs = 2

// ErrExhausted means that the record has as many attempts as the caller allows, and no success.
var ErrExhausted = errors.New("holdfast: no attempt is left")

// Terms are what the caller has asked for. Without a Retention, that is 0.
type Terms struct {
	Key, Owner     string
	Attempts       uint32
	Retention, TTL time.Duration
	// Unused has the tokens of the holds that this call has given up before any work.
	Unused []int64
}

// A Step is a Read, a Grant or a Write.
type Step interface{ step() }

// Read asks to read the record, and to report Found.
type Read struct{}

// Grant asks to grant a lease, and to report Granted.
type Grant struct{ TTL time.Duration }

// Write asks to write if the record has Revision, and to report Written, Conflict or LeaseEnded. An empty Value
// deletes the record.
type Write struct {
	Value           string
	Revision, Lease int64
}

func (Read) step()  {}
func (Grant) step() {}
func (Write) step() {}

// A Ledger is one holder's view of a record.
type Ledger struct {
	Terms
	// Record is to be stored. It is stored when there is no next step.
	Record Record
	// Lease is that for Record, or 0.
	Lease int64
	// HasStarted means that this holder's start is confirmed, so that it may work.
	HasStarted bool
	// Crashed is the attempt without a result that this holder repeats, or nil. The caller reports and clears it.
	Crashed *Record
	// Start has the bytes of this holder's start once it is decided.
	Start string

	// replaced has the bytes that Start replaces, if there was a record.
	replaced string
	token    int64
	// revision is that of the stored record, or 0 if there is none. It counts only if isRead.
	revision int64
	isRead   bool
	// unwritten has the bytes of Record while they are not confirmed.
	unwritten string
}

// New returns the ledger of the holder with this token.
func New(terms Terms, token int64) *Ledger {
	return &Ledger{Terms: terms, token: token}
}

// Success judges a value that was read without the lock. It returns the attempt that has succeeded, or else 0.
func Success(value string) uint32 {
	var l Ledger
	if l.decide(value, true, time.Time{}) != nil || l.Record.State != Succeeded {
		return 0
	}
	return l.Record.Attempt
}

// Next returns the next step, or nil.
func (l *Ledger) Next() Step {
	switch {
	case !l.isRead:
		return Read{}
	case l.unwritten == "":
		return nil
	case l.Retention == 0 || l.Lease != 0:
		return Write{l.unwritten, l.revision, l.Lease}
	case l.Record.State == Started:
		return Grant{l.Retention + spareTTLs*l.TTL}
	}
	return Grant{l.Retention}
}

// Found reports a read. Before the start, it fails with ErrExhausted, or for an unreadable record.
func (l *Ledger) Found(value string, revision int64, now time.Time) error {
	if l.unwritten != "" && value == l.unwritten {
		l.Written(revision)
	} else if !l.HasStarted {
		if err := l.decide(value, revision != 0, now); err != nil {
			return err
		}
		l.Start, l.replaced = l.unwritten, value
	}
	l.revision, l.isRead = revision, true
	return nil
}

// Granted reports a new lease.
func (l *Ledger) Granted(lease int64) {
	l.Lease = lease
}

// Written reports that the write was applied.
func (l *Ledger) Written(revision int64) {
	l.revision = revision
	l.unwritten = ""
	l.HasStarted = true
}

// Conflict reports that the record has another revision.
func (l *Ledger) Conflict() {
	l.isRead = false
}

// LeaseEnded reports the end of Lease. A record that had it is gone, and is written again.
func (l *Ledger) LeaseEnded() {
	l.Lease = 0
	l.unwritten = l.Record.encode()
}

// Finish reports the end of the work, with the text of its failure. That is empty after a success.
func (l *Ledger) Finish(failure string, now time.Time) {
	l.Record.State = Succeeded
	l.Record.End = &End{EndedMs: now.UnixMilli()}
	if failure != "" {
		l.Record.State = Failed
		l.Record.Detail = shorten(failure)
	}
	l.Lease = 0
	l.unwritten = l.Record.encode()
}

// Undo is for work that can never begin. If the value that was read is its start, it returns the write that takes it back.
func (l *Ledger) Undo(value string, revision int64) (Write, bool) {
	return Write{l.replaced, revision, l.Lease}, revision != 0 && value == l.Start
}

func (l *Ledger) decide(value string, exists bool, now time.Time) (err error) {
	var last Record
	if exists {
		if last, err = decode(value); err != nil {
			return fmt.Errorf("%q is no record of a run: %w; correct or delete it", l.Key, err)
		}
	}
	if defect.On(defect.RepeatSuccess) {
		last.State = Failed
	}
	isUnused := last.State == Started && slices.Contains(l.Unused, last.Token)
	if isUnused {
		last.Attempt--
	}
	switch {
	case last.State == Succeeded:
		l.Record = last
		l.unwritten = ""
	case last.Attempt >= l.Attempts:
		end := "has no result"
		if last.State == Failed {
			end = fmt.Sprintf("failed with %q", last.Detail)
		}
		const text = "%w for %q: attempt %d by %q %s; allow more attempts, or delete this key"
		return fmt.Errorf(text, ErrExhausted, l.Key, last.Attempt, last.Owner, end)
	default:
		if last.State == Started && !isUnused {
			l.Crashed = &last
		}
		l.Record = Record{State: Started, Attempt: last.Attempt + 1, Owner: l.Owner, Token: l.token, StartedMs: now.UnixMilli()}
		l.unwritten = l.Record.encode()
	}
	return nil
}
