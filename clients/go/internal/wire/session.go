package wire

import (
	"math"
	"time"
)

// SessionMethod is the path of the Session stream. proto/holdfast/v1/locks.proto describes its messages.
const SessionMethod = "/holdfast.v1.Locks/Session"

// ReadLimit is the limit of a read lock.
const ReadLimit = math.MaxUint32

// A Request is one variant of SessionRequest.
type Request interface {
	// Encode returns the whole SessionRequest.
	Encode() []byte
}

// The variants of SessionRequest, and their parts.
type (
	Open struct {
		Owner      string
		TTLSeconds int64
	}
	Attach struct {
		Lease int64
		Epoch uint64
	}
	Ping  struct{ ID uint64 }
	Enter struct {
		ID         uint64
		Wants      []Want
		OnlyIfFree bool
		Label      string
		Kind       Kind
		Explain    bool
	}
	Want struct {
		Name          string
		Weight, Limit uint32
		Value         string
	}
	Leave struct{ ID uint64 }
	Relax struct {
		ID            uint64
		Name          string
		Weight, Limit uint32
	}
	Close   struct{}
	Explain struct{ ID uint64 }
)

// A Kind is what a request is for.
type Kind uint32

// The values of Kind.
const (
	KindLock     Kind = 1
	KindElection Kind = 2
	KindOnce     Kind = 3
)

func (r Open) Encode() []byte {
	return encoder{}.message(1, encoder{}.string(1, r.Owner).uint(2, uint64(r.TTLSeconds)))
}

func (r Attach) Encode() []byte {
	return encoder{}.message(2, encoder{}.uint(1, uint64(r.Lease)).uint(2, r.Epoch))
}

func (r Ping) Encode() []byte {
	return encoder{}.message(3, encoder{}.uint(1, r.ID))
}

func (r Enter) Encode() []byte {
	enter := encoder{}.uint(1, r.ID)
	for _, w := range r.Wants {
		want := encoder{}.string(1, w.Name).uint(2, uint64(w.Weight)).uint(3, uint64(w.Limit)).string(4, w.Value)
		enter = enter.message(2, want)
	}
	return encoder{}.message(4, enter.bool(3, r.OnlyIfFree).string(5, r.Label).uint(6, uint64(r.Kind)).bool(7, r.Explain))
}

func (r Leave) Encode() []byte {
	return encoder{}.message(5, encoder{}.uint(1, r.ID))
}

func (r Relax) Encode() []byte {
	relax := encoder{}.uint(1, r.ID).string(2, r.Name).uint(3, uint64(r.Weight)).uint(4, uint64(r.Limit))
	return encoder{}.message(6, relax)
}

func (Close) Encode() []byte {
	return encoder{}.message(7, nil)
}

func (r Explain) Encode() []byte {
	return encoder{}.message(8, encoder{}.uint(1, r.ID))
}

// A Response is one variant of SessionResponse.
type Response any

// The variants of SessionResponse, and their parts, with the fields that the client uses.
type (
	Attached struct{ Lease, TTLSeconds int64 }
	Renewed  struct{ PingID uint64 }
	Queued   struct {
		ID       uint64
		Token    int64
		Obstacle *Obstacle
	}
	Granted struct {
		ID       uint64
		Token    int64
		Places   []Held
		Obstacle *Obstacle
	}
	Held struct {
		Name, Key   string
		Limit, Slot uint32
		Floor       int64
	}
	Busy struct {
		ID       uint64
		Obstacle Obstacle
	}
	Explained Busy
	// An Obstacle is a name and its holder.
	Obstacle struct {
		Name, Owner string
		Token       int64
		Label       string
	}
	Blocking struct {
		ID              uint64
		Name            string
		Waited          time.Duration
		Waiting, GaveUp int64
		Waiter          Place
	}
	Refused struct {
		ID      uint64
		Command Command
		Reason  Reason
		Message string
	}
	Relaxed struct {
		ID   uint64
		Name string
	}
	Asked struct {
		ID         uint64
		By, Reason string
	}
	Lost struct {
		ID           uint64
		Cause        Cause
		Reason, User string
	}
	Left   struct{ ID uint64 }
	Closed struct{}
	Move   struct{}
	// Heartbeat is the empty response.
	Heartbeat struct{}
)

// A Command is the kind of request that was refused.
type Command uint32

// The values of Command.
const (
	CommandEnter Command = 1
	CommandLeave Command = 2
	CommandRelax Command = 3
)

// A Reason is why a command was refused.
type Reason uint32

// The values of Reason that the client distinguishes.
const (
	ReasonBadRequest       Reason = 1
	ReasonSessionEnded     Reason = 2
	ReasonUnknownID        Reason = 4
	ReasonTooManyRequests  Reason = 7
	ReasonNoSpace          Reason = 16
	ReasonCorrupt          Reason = 17
	ReasonUnauthenticated  Reason = 18
	ReasonPermissionDenied Reason = 19
)

// A Cause is why a place was lost.
type Cause uint32

// The values of Cause that the client distinguishes.
const (
	CauseLeaseEnded Cause = 1
	CauseForced     Cause = 3
	CauseKeyDeleted Cause = 4
	// CauseUnconfirmed also stands for the losses that the client derives from its clock.
	CauseUnconfirmed Cause = 6
)

// DecodeResponse decodes a SessionResponse. An unknown variant gives nil.
func DecodeResponse(data []byte) (Response, error) {
	if len(data) == 0 {
		return Heartbeat{}, nil
	}
	outer := decode(data)
	var response Response
	for field := range outer.fields {
		if decodeVariant := responseVariants[field.number]; decodeVariant != nil {
			response = decodeVariant(outer.parse(field.bytes))
		}
	}
	return response, *outer.err
}

var responseVariants = map[uint64]func(decoder) Response{
	1: func(d decoder) Response { return Attached{Lease: d.int(1), TTLSeconds: d.int(3)} },
	2: func(d decoder) Response { return Renewed{PingID: d.uint(1)} },
	3: func(d decoder) Response { return Queued{ID: d.uint(1), Token: d.int(2), Obstacle: d.obstacle(3)} },
	4: func(d decoder) Response {
		granted := Granted{ID: d.uint(1), Token: d.int(2), Obstacle: d.obstacle(5)}
		for _, p := range d.repeated(4) {
			held := Held{Name: p.string(1), Key: p.string(2), Limit: p.uint32(4), Slot: p.uint32(5), Floor: p.int(6)}
			granted.Places = append(granted.Places, held)
		}
		return granted
	},
	5: func(d decoder) Response { return d.busy() },
	6: func(d decoder) Response {
		return Refused{ID: d.uint(1), Command: Command(d.uint(2)), Reason: Reason(d.uint(3)), Message: d.string(4)}
	},
	7: func(d decoder) Response { return Relaxed{ID: d.uint(1), Name: d.string(2)} },
	8: func(d decoder) Response { return Asked{ID: d.uint(1), By: d.string(2), Reason: d.string(3)} },
	9: func(d decoder) Response {
		return Lost{ID: d.uint(1), Cause: Cause(d.uint(2)), Reason: d.string(3), User: d.string(4)}
	},
	10: func(d decoder) Response { return Left{ID: d.uint(1)} },
	11: func(decoder) Response { return Closed{} },
	12: func(decoder) Response { return Move{} },
	15: func(d decoder) Response { return Explained(d.busy()) },
	16: func(d decoder) Response {
		waited := time.Duration(d.int(3)) * time.Millisecond
		return Blocking{ID: d.uint(1), Name: d.string(2), Waited: waited, Waiting: d.int(4), GaveUp: d.int(5), Waiter: d.message(6).place()}
	},
}

func (d decoder) busy() Busy {
	holder := d.message(3).place()
	return Busy{d.uint(1), Obstacle{Name: d.string(2), Owner: holder.Owner, Token: holder.Token, Label: holder.Label}}
}

// obstacle returns nil if the field is absent.
func (d decoder) obstacle(number uint64) *Obstacle {
	if !d.has(number) {
		return nil
	}
	obstacle := d.message(number).busy().Obstacle
	return &obstacle
}
