package holdfast

// What a request says about itself: its label and its kind.

import (
	"fmt"
	"log/slog"
	"strconv"
	"unicode/utf8"

	"holdfast.invalid/holdfast/internal/wire"
)

const maxLabelBytes = 256

// A Kind is what a request is for. Only the waiters of a KindLock can count as stuck.
type Kind string

// The values of Kind. A [Contender] has the empty one if this library is too old for its kind.
const (
	// KindLock includes read locks, semaphores, shards and the members of groups.
	KindLock     Kind = "lock"
	KindElection Kind = "election"
	KindOnce     Kind = "once"
)

var kinds = map[wire.Kind]Kind{wire.KindLock: KindLock, wire.KindElection: KindElection, wire.KindOnce: KindOnce}

func checkLabel(label string) error {
	if len(label) > maxLabelBytes {
		return invalid("the label has %d bytes, but may have at most %d", len(label), maxLabelBytes)
	}
	if !utf8.ValidString(label) {
		return invalid("the label %q is not UTF-8", label)
	}
	return nil
}

// withLabel quotes a name or an owner, and its label if it has one.
func withLabel(subject, label string) string {
	if label == "" {
		return strconv.Quote(subject)
	}
	return fmt.Sprintf("%q (label %q)", subject, label)
}

// labelAttr returns an empty group for an empty label, which a record omits.
func labelAttr(key, label string) slog.Attr {
	if label == "" {
		return slog.Group(key)
	}
	return slog.String(key, label)
}
