//go:build conformance && linux

package main

import (
	"context"
	"errors"
	"fmt"

	"holdfast.invalid/holdfast"
)

// onceFields are the fields that only the command once has.
type onceFields struct {
	Run, Detail            string
	Attempts               *int
	Retention              *float64
	RetryPause             *float64 `json:"retry_pause"`
	FailUntil              int      `json:"fail_until"`
	Unlimited, Fail, Panic bool
}

func (d *driver) once(ctx context.Context, hf *holdfast.Client, c *call, done event) (err error) {
	once := hf.Once(c.Name, c.Run).Label(c.Label)
	if c.Attempts != nil {
		once = once.Attempts(*c.Attempts)
	}
	if c.Unlimited {
		once = once.UnlimitedAttempts()
	}
	if c.RetryPause != nil {
		once = once.RetryPause(seconds(*c.RetryPause))
	}
	if c.Wait != nil {
		once = once.Wait(seconds(*c.Wait))
	}
	if c.Retention != nil {
		once = once.Retention(seconds(*c.Retention))
	}
	if c.Panic {
		defer func() { err = fmt.Errorf("recovered: %v", recover()) }()
	}
	result, err := once.Do(ctx, func(ctx context.Context, a *holdfast.Attempt) error {
		c.attempt = a
		if c.Detail != "" {
			a.SetDetail(c.Detail)
		}
		err := d.work(ctx, c, nil, a.Held)
		if c.Panic {
			panic("the work has panicked")
		}
		if c.Fail || a.Number < c.FailUntil {
			return fmt.Errorf("%w", errors.New("the work has failed"))
		}
		// Many programs end like this, which must not count as a success.
		if ctx.Err() != nil {
			return nil
		}
		return err
	})
	if err == nil {
		done["ran"], done["attempt"] = result.Ran, result.Attempt
	}
	return err
}
