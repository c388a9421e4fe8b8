package protocol

import (
	"time"

	"holdfast.invalid/holdfast/internal/wire"
)

// A Handle names one acquisition. The caller chooses it, in increasing order. It outlives the ids on the wire,
// which change when a waiter has to enter again.
type Handle uint64

// A StreamID names one call of Session, from its attempt on. The machine chooses it.
type StreamID uint64

// An Event is an input of the machine.
type Event interface{ event() }

type (
	// Tick only passes the time.
	Tick struct{}
	// Acquire starts an acquisition. It is answered by Grant or Fail.
	Acquire struct {
		Handle Handle
		Wants  []wire.Want
		Label  string
		Kind   wire.Kind
		// Explain asks for the obstacle in each Enter.
		Explain bool
		// Try fails instead of waiting.
		Try bool
		// Yield goes to the back of the queue when it is asked to leave while it waits.
		Yield bool
		// Watched needs Progress while it holds, if there is a watchdog.
		Watched bool
	}
	// Explain asks what an acquisition waits for. Obstructed may follow.
	Explain struct{ Handle Handle }
	// Release ends an acquisition: its wait was cancelled, or its work has returned.
	Release struct{ Handle Handle }
	// Downgrade turns the exclusive places of a hold into read locks. It is answered by Downgraded or Lose.
	Downgrade struct{ Handle Handle }
	// Progress reports that the work of a hold is not stuck.
	Progress struct{ Handle Handle }
	// Watch changes Watched for a hold, and counts as Progress.
	Watch struct {
		Handle Handle
		IsOn   bool
	}
	// Stale reports that the cluster has refused the fence of a hold.
	Stale struct{ Handle Handle }
	// NewPassword asks for one attempt to replace the token of an attached stream.
	NewPassword struct{}
	// Connected reports that an attempt has its connection and its token.
	Connected struct{ Stream StreamID }
	// Accepted reports the headers of the response.
	Accepted struct{ Stream StreamID }
	// Received is a message of an attempt or of the session's stream.
	Received struct {
		Stream   StreamID
		Response wire.Response
	}
	// Broken is the end of an attempt or of the session's stream.
	Broken struct {
		Stream StreamID
		Fault  Fault
		Err    error
		// Stays means that the next attempt uses the same connection if that is still open.
		Stays bool
	}
	// Stalled reports that another member has proved its quorum, while that of an attempt or of the session's stream has not.
	Stalled struct{ Stream StreamID }
	// Checked is the end of a Check, whatever it has found.
	Checked struct{}
	// Retry ends the pause of a search, because the next attempt has a better chance or is the last.
	Retry struct{}
	// Replaced reports that another cluster has replaced that of the session, and may grant its locks.
	Replaced struct{}
	// Keep opens a session, and another whenever it ends.
	Keep struct{}
	// Close ends the session as soon as all holds are released. It is answered by Stop.
	Close struct{}
)

// A Fault is the consequence of the end of a stream.
type Fault int

const (
	// Doubt means that the session may still exist.
	Doubt Fault = iota
	// SessionEnded means that the session and all its places are gone.
	SessionEnded
	// Rejected means that the same request would fail again, like a wrong password.
	Rejected
	// Superseded means that the session was attached with this epoch or a higher one.
	Superseded
)

// An Action is an output of the machine.
type Action interface{ action() }

type (
	// Begin starts an attempt.
	Begin struct {
		Stream StreamID
		Need   Need
		// Present is the stream that it would replace, or 0.
		Present StreamID
	}
	// Drop ends an attempt or the session's stream, also one that has broken.
	Drop struct{ Stream StreamID }
	// Check probes the member of an attempt or of the session's stream. It is answered by Checked.
	Check struct{ Stream StreamID }
	// Send appends a message to a stream.
	Send struct {
		Stream  StreamID
		Request wire.Request
	}
	// Late reports that an attempt or the session's stream has not answered in time. It continues.
	Late struct{ Stream StreamID }
	// Ready reports that the stream is attached, or that the late answer has come.
	Ready struct{ Stream StreamID }
	// Grant starts the work.
	Grant struct {
		Handle  Handle
		Granted wire.Granted
	}
	// Obstructed reports what an acquisition waits for.
	Obstructed struct {
		Handle   Handle
		Obstacle wire.Obstacle
	}
	// Blocking reports that a hold has kept others waiting. It comes at most once for a hold.
	Blocking struct {
		Handle   Handle
		HeldFor  time.Duration
		Blocking wire.Blocking
	}
	// Fail ends a wait. Why is a wire.Busy, a wire.Refused, a wire.Lost, or the error of a rejected stream.
	Fail struct {
		Handle Handle
		Why    any
	}
	// Lose cancels the work. It comes at most once for a hold, whose places stay until Release.
	Lose struct {
		Handle Handle
		Lost   wire.Lost
	}
	// Ask passes on another client's request to release.
	Ask struct {
		Handle Handle
		Asked  wire.Asked
	}
	// Downgraded ends a downgrade, which has failed unless Refused is nil.
	Downgraded struct {
		Handle  Handle
		Refused *wire.Refused
	}
	// Stop is the last action. With an error, the lease was not revoked.
	Stop struct{ Err error }
)

func (Connected) event()   {}
func (Accepted) event()    {}
func (Stalled) event()     {}
func (Checked) event()     {}
func (Retry) event()       {}
func (NewPassword) event() {}
func (Tick) event()        {}
func (Acquire) event()     {}
func (Explain) event()     {}
func (Release) event()     {}
func (Downgrade) event()   {}
func (Progress) event()    {}
func (Watch) event()       {}
func (Stale) event()       {}
func (Received) event()    {}
func (Broken) event()      {}
func (Replaced) event()    {}
func (Keep) event()        {}
func (Close) event()       {}

func (Begin) action()      {}
func (Drop) action()       {}
func (Check) action()      {}
func (Send) action()       {}
func (Late) action()       {}
func (Ready) action()      {}
func (Grant) action()      {}
func (Obstructed) action() {}
func (Blocking) action()   {}
func (Fail) action()       {}
func (Lose) action()       {}
func (Ask) action()        {}
func (Downgraded) action() {}
func (Stop) action()       {}
