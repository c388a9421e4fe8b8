//go:build conformance && linux

package main

import (
	"context"
	"time"

	"holdfast.invalid/holdfast"
)

func (d *driver) view(ctx context.Context, hf *holdfast.Client, c *call) error {
	loading, cancel := ctx, func() {}
	if c.Wait != nil {
		loading, cancel = context.WithTimeout(ctx, seconds(*c.Wait))
	}
	view, err := hf.View(loading, c.Key)
	cancel()
	if err != nil {
		return err
	}
	defer view.Close()
	first, began, copies := view.Snapshot(), time.Now(), 0
	for range c.Count {
		if view.Snapshot() != first {
			copies++
		}
	}
	d.print(c, "loaded", event{"copies": copies, "seconds": time.Since(began).Seconds()})
	var snapshot *holdfast.Snapshot
	for {
		if snapshot, err = view.Next(ctx, snapshot); err != nil {
			return err
		}
		time.Sleep(seconds(c.Seconds))
		fields := event{"count": snapshot.Len(), "revision": snapshot.Revision(), "stale": snapshot.Stale()}
		if !c.Quiet {
			fields["values"] = c.allShown(snapshot.All())
		}
		d.print(c, "update", fields)
	}
}
