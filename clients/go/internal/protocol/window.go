package protocol

import (
	"slices"

	"holdfast.invalid/holdfast/internal/wire"
)

// A further Enter waits in the client while so many, or so many bytes of names, values and labels, are unanswered.
const (
	maxUnanswered      = 256
	maxUnansweredBytes = 64 << 10
)

// A window limits the requests that can be ahead of a Ping. It ends with its stream.
type window struct {
	// unsent has waiters in their order, each at most once.
	unsent []*request
	// unanswered has the size of each Enter by its id, and bytes is their sum.
	unanswered map[uint64]int
	bytes      int
	// relaxes counts the unanswered Relax messages.
	relaxes int
}

func (w *window) withdraw(r *request) {
	if at := slices.Index(w.unsent, r); at >= 0 {
		w.unsent = slices.Delete(w.unsent, at, at+1)
	}
}

// answered makes room if the response is the first about an Enter.
func (w *window) answered(response wire.Response) {
	var id uint64
	switch response := response.(type) {
	case wire.Queued:
		id = response.ID
	case wire.Granted:
		id = response.ID
	case wire.Busy:
		id = response.ID
	case wire.Refused:
		id = response.ID
		if response.Command == wire.CommandRelax {
			w.relaxes--
		}
	case wire.Relaxed:
		w.relaxes--
	case wire.Lost:
		id = response.ID
	case wire.Left:
		id = response.ID
	}
	w.bytes -= w.unanswered[id]
	delete(w.unanswered, id)
}

// sendEnters sends the waiters for which the window has room, each under a new id.
func (m *Machine) sendEnters() {
	w := &m.window
	for len(w.unsent) > 0 && len(w.unanswered) < maxUnanswered && w.bytes < maxUnansweredBytes {
		r := w.unsent[0]
		w.unsent = w.unsent[1:]
		m.lastID++
		r.id, r.isExplainDue = m.lastID, false
		m.byID[r.id] = r
		size := len(r.Label)
		for _, want := range r.Wants {
			size += len(want.Name) + len(want.Value)
		}
		w.unanswered[r.id] = size
		w.bytes += size
		m.send(wire.Enter{ID: r.id, Wants: r.Wants, OnlyIfFree: r.Try, Label: r.Label, Kind: r.Kind, Explain: r.Explain})
	}
}
