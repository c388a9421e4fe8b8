//go:build conformance && linux

package main

import (
	"cmp"
	"context"
	"time"

	"holdfast.invalid/holdfast"
)

// A hook is the field of connect that describes one.
type hook struct {
	Label string
	Sleep float64
	Fail  bool
}

func (d *driver) onLock(hook hook) func(context.Context, *holdfast.LockEvent) {
	return func(_ context.Context, e *holdfast.LockEvent) {
		if e.Phase == holdfast.PhaseRequested {
			e.Label = cmp.Or(e.Label, hook.Label)
		}
		var obstacle event
		if it := e.Obstacle; it != nil {
			obstacle = event{"name": it.Name, "owner": it.Owner, "label": it.Label, "token": orNull(it.Token)}
		}
		d.print(&call{command: command{ID: "hook"}}, "hook", event{
			"phase": e.Phase, "names": e.Names, "kind": e.Kind, "label": e.Label,
			"waited": e.Waited.Seconds(), "held": e.Held.Seconds(),
			"outcome": orNull(e.Outcome), "token": orNull(e.Token), "obstacle": obstacle,
		})
		if time.Sleep(seconds(hook.Sleep)); hook.Fail {
			panic("the hook has failed")
		}
	}
}

func orNull[T comparable](value T) any {
	var zero T
	if value == zero {
		return nil
	}
	return value
}
