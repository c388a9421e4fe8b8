//go:build conformance && linux

// The driver of the conformance suite. tests/clients/README.md in the repository describes its protocol.
package main

import (
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"log"
	"log/slog"
	"maps"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/internal/clock"
	"holdfast.invalid/holdfast/internal/defect"
)

// timeout is long enough for a try on a busy machine.
const timeout = 20 * time.Second

type command struct {
	onceFields
	Do, ID, Hold                    string
	Name, Member, Owner, Key, Value string
	Then, Label                     string
	Hook                            *hook
	ThenPut                         string `json:"then_put"`
	ThenOnce                        string `json:"then_once"`
	TTL, Grace, Watchdog, Seconds   float64
	Wait, Drain                     *float64
	Timeout                         float64
	Expected                        string
	Expect, Changes                 map[string]*string
	Linger, Quiet, Abort, Blocks    bool
	Force, Hex                      bool
	Count                           int
	Wants                           []struct {
		Name, Kind string
		Limit      int
		Weight     *int
	}
}

type event map[string]any

// A call is a command that was started.
type call struct {
	command
	cancel context.CancelFunc
	// release ends one work. In shards it is closed and replaced, so that it ends all that runs.
	release chan struct{}
	// held is the latest guard.
	held *holdfast.Held
	// attempt is set in the work of once.
	attempt *holdfast.Attempt
}

// endWork needs the driver's mutex.
func (c *call) endWork() {
	if c.Do == "shards" {
		close(c.release)
		c.release = make(chan struct{})
		return
	}
	select {
	case c.release <- struct{}{}:
	default:
	}
}

// shown returns a value as the events of the call have it.
func (c *call) shown(value string) string {
	if c.Hex {
		return hex.EncodeToString([]byte(value))
	}
	return value
}

func (c *call) allShown(values iter.Seq2[string, string]) map[string]string {
	shown := map[string]string{}
	for key, value := range values {
		shown[key] = c.shown(value)
	}
	return shown
}

type driver struct {
	mu     sync.Mutex
	client *holdfast.Client
	calls  map[string]*call
}

func main() {
	d := &driver{calls: map[string]*call{}}
	for input := json.NewDecoder(os.Stdin); ; {
		var next command
		if err := input.Decode(&next); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		d.start(next)
	}
}

func (d *driver) start(next command) {
	d.mu.Lock()
	defer d.mu.Unlock()
	switch next.Do {
	case "cancel":
		d.calls[next.ID].cancel()
	case "release":
		d.calls[next.ID].endWork()
	default:
		if next.Hex {
			value, err := hex.DecodeString(next.Value)
			if err != nil {
				log.Fatal(err)
			}
			next.Value = string(value)
		}
		ctx, cancel := context.WithCancel(context.Background())
		c := &call{command: next, cancel: cancel, release: make(chan struct{}, 1)}
		d.calls[c.ID] = c
		var held *holdfast.Held
		if holder := d.calls[c.Hold]; holder != nil {
			held = holder.held
		}
		go func(hf *holdfast.Client) {
			defer cancel()
			done := event{}
			if err := d.run(ctx, hf, c, held, done); err != nil {
				done["error"], done["message"] = kind(err), err.Error()
				if busy := new(holdfast.BusyError); errors.As(err, &busy) {
					if done["holder_label"] = nil; busy.Token != 0 {
						done["holder_label"] = busy.Label
					}
				}
			}
			d.print(c, "done", done)
		}(d.client)
	}
}

func (d *driver) run(ctx context.Context, hf *holdfast.Client, c *call, held *holdfast.Held, done event) (err error) {
	work := func(ctx context.Context, h *holdfast.Held) error { return d.work(ctx, c, nil, h) }
	var keys keyCalls = hf
	if held != nil {
		keys = held
	}
	switch c.Do {
	case "connect":
		config := holdfast.FromEnv()
		config.TTL, config.Grace, config.Watchdog = seconds(c.TTL), seconds(c.Grace), seconds(c.Watchdog)
		config.Owner, config.Timeout = c.Owner, cmp.Or(seconds(c.Timeout), timeout)
		config.Logger = slog.New(logPrinter{slog.DiscardHandler, d, c.Blocks})
		if c.Hook != nil {
			config.OnLock = d.onLock(*c.Hook)
		}
		hf, err = holdfast.Connect(ctx, config)
		d.mu.Lock()
		defer d.mu.Unlock()
		d.client = hf
	case "acquire":
		err = lock(hf, c.command).Label(c.Label).Do(ctx, work)
	case "once":
		err = d.once(ctx, hf, c, done)
	case "lead":
		err = hf.Election(c.Name, c.Value).Label(c.Label).Lead(ctx, work)
	case "shards":
		work := func(ctx context.Context, shard int, h *holdfast.Held) error { return d.work(ctx, c, shard, h) }
		err = hf.Group(c.Name, c.Member).Label(c.Label).Shards(ctx, c.Count, work)
	case "group":
		for members, err := range hf.Group(c.Name, c.Member).Join(ctx) {
			if err != nil {
				return err
			}
			d.print(c, "members", event{"members": append([]string{}, members...)})
		}
	case "observe":
		for leader, err := range hf.Observe(ctx, c.Name) {
			if err != nil {
				return err
			}
			state := event{"value": nil, "token": nil}
			if leader.Term != 0 {
				state = event{"value": c.shown(leader.Value), "token": leader.Term}
			}
			d.print(c, "leader", state)
		}
	case "valid":
		done["valid"] = held.Valid()
	case "view":
		err = d.view(ctx, hf, c)
	case "delete_prefix":
		if c.Force {
			done["result"], err = hf.ForceDeletePrefix(ctx, c.Key)
		} else {
			done["result"], err = hf.DeletePrefix(ctx, c.Key)
		}
	case "watch":
		for update, err := range hf.Watch(ctx, c.Key) {
			if err != nil {
				return err
			}
			d.print(c, "update", c.describe(update))
			time.Sleep(seconds(c.Seconds))
			c.Seconds = 0
		}
	case "get":
		value, found, err := keys.Get(ctx, c.Key)
		if done["value"] = nil; found {
			done["value"] = c.shown(value)
		}
		return err
	case "put":
		err = keys.Put(ctx, c.Key, c.Value)
	case "delete":
		done["result"], err = keys.Delete(ctx, c.Key)
	case "transact":
		var txn holdfast.Txn
		txn.Expect, txn.Absent = split(c.Expect)
		txn.Put, txn.Delete = split(c.Changes)
		done["result"], err = keys.Transact(ctx, txn)
	case "compare_and_swap":
		done["result"], err = hf.CompareAndSwap(ctx, c.Key, c.Expected, c.Value)
	case "list":
		values, err := hf.List(ctx, c.Key)
		if done["count"] = len(values); !c.Quiet {
			done["values"] = c.allShown(maps.All(values))
		}
		return err
	case "publish":
		err = hf.Publish(ctx, c.Key, c.Value)
	case "queue":
		queue, err := hf.Queue(ctx, c.Name)
		done["holders"], done["waiters"] = owners(queue.Holders), owners(queue.Waiters)
		return err
	case "members":
		members, err := hf.Members(ctx, c.Name)
		done["result"] = append([]string{}, members...)
		return err
	case "status":
		done["result"] = hf.Status().Connected
	case "set_endpoints":
		err = hf.SetEndpoints(strings.Split(c.Value, ",")...)
	case "set_login":
		err = hf.SetLogin(c.Name, c.Value)
	case "wait_released":
		err = held.WaitReleased(ctx)
	case "proclaim":
		err = held.Proclaim(ctx, c.Value)
	case "downgrade":
		err = held.Downgrade(ctx)
	case "progress":
		held.Progress()
	case "chdir":
		err = os.Chdir(c.Name)
	case "jump":
		defect.Jump(seconds(c.Seconds))
	case "block":
		time.Sleep(seconds(c.Seconds))
	case "close":
		if c.Drain == nil {
			return hf.Close()
		}
		err = hf.CloseAfter(seconds(*c.Drain))
	default:
		err = fmt.Errorf("unknown command %q", c.Do)
	}
	return err
}

type keyCalls interface {
	Get(context.Context, string) (string, bool, error)
	Put(context.Context, string, string) error
	Delete(context.Context, string) (bool, error)
	Transact(context.Context, holdfast.Txn) (bool, error)
}

type logPrinter struct {
	slog.Handler
	driver *driver
	blocks bool
}

func (logPrinter) Enabled(context.Context, slog.Level) bool { return true }

func (p logPrinter) Handle(_ context.Context, record slog.Record) error {
	name, text := "", record.Message
	for attribute := range record.Attrs {
		shown := attribute.String()
		// As the handlers of package slog do.
		if strings.ContainsFunc(shown, func(it rune) bool { return !strconv.IsPrint(it) }) {
			shown = strconv.Quote(shown)
		}
		name, text = cmp.Or(name, attribute.Value.String()), text+" "+shown
	}
	if p.driver.print(&call{command: command{ID: "log"}}, name, event{"text": text}); p.blocks {
		select {}
	}
	return nil
}

func split(values map[string]*string) (present map[string]string, absent []string) {
	present = map[string]string{}
	for key, value := range values {
		if value == nil {
			absent = append(absent, key)
		} else {
			present[key] = *value
		}
	}
	return present, absent
}

func owners(contenders []holdfast.Contender) []string {
	names := []string{}
	for _, contender := range contenders {
		names = append(names, contender.Owner)
	}
	return names
}

func (c *call) describe(update holdfast.Update) event {
	fields := event{"count": len(update.Values), "revision": update.Revision, "stale": update.Stale}
	if !c.Quiet {
		changes := event{}
		for _, change := range update.Changes {
			if changes[change.Key] = c.shown(change.Value); change.Deleted {
				changes[change.Key] = nil
			}
		}
		fields["values"], fields["changes"] = c.allShown(maps.All(update.Values)), changes
	}
	return fields
}

func lock(hf *holdfast.Client, c command) holdfast.Lock {
	var locks []holdfast.Lock
	for _, want := range c.Wants {
		lock := hf.Lock(want.Name)
		switch want.Kind {
		case "read":
			lock = hf.ReadLock(want.Name)
		case "semaphore":
			lock = hf.Semaphore(want.Name, want.Limit)
		}
		if want.Weight != nil {
			lock = lock.Weight(*want.Weight)
		}
		locks = append(locks, lock)
	}
	if c.Wait == nil {
		return hf.All(locks...)
	}
	return hf.All(locks...).Wait(seconds(*c.Wait))
}

func (d *driver) work(ctx context.Context, c *call, shard any, h *holdfast.Held) (err error) {
	d.mu.Lock()
	c.held = h
	hf, release := d.client, c.release
	d.mu.Unlock()
	if c.Abort {
		h.OnLost(func(error) { d.print(c, "aborted", event{}); select {} })
	}
	var places []event
	for _, place := range h.Places {
		places = append(places, event{"name": place.Name, "slot": place.Slot, "floor": place.Floor})
	}
	granted := event{"shard": shard, "token": h.Token, "places": places}
	if c.attempt != nil {
		granted["run"], granted["attempt"] = c.attempt.ID, c.attempt.Number
	}
	d.print(c, "granted", granted)
	defer d.print(c, "stopped", event{"shard": shard})
	for cancelled := ctx.Done(); ; {
		select {
		case ask := <-h.Asked():
			d.print(c, "asked", event{"shard": shard, "by": ask.By, "reason": ask.Reason})
		case <-cancelled:
			d.print(c, "cancelled", event{"shard": shard})
			if cancelled, err = nil, ctx.Err(); !c.Linger {
				return err
			}
		case <-release:
			if c.ThenPut != "" && err == nil {
				return h.Put(ctx, c.ThenPut, "v")
			}
			if c.Then != "" && err == nil {
				return hf.Lock(c.Then).Do(ctx, func(context.Context, *holdfast.Held) error { return nil })
			}
			if c.ThenOnce != "" && err == nil {
				fail := func(context.Context, *holdfast.Attempt) error { return errors.New("the work has failed") }
				_, err = hf.Once(c.ThenOnce, "1").RetryPause(10*time.Minute).Do(ctx, fail)
			}
			return err
		}
	}
}

func (d *driver) print(c *call, name string, fields event) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if fields["shard"] == nil {
		delete(fields, "shard")
	}
	fields["event"], fields["id"], fields["at"] = name, c.ID, clock.Now().Seconds()
	if err := json.NewEncoder(os.Stdout).Encode(fields); err != nil {
		log.Fatal(err)
	}
}

func kind(err error) string {
	kinds := []struct {
		name string
		err  error
	}{
		{"lost", holdfast.ErrLost},
		{"closed", holdfast.ErrClosed},
		{"cancelled", context.Canceled},
		{"exhausted", holdfast.ErrExhausted},
		{"unrecorded", holdfast.ErrUnrecorded},
		{"busy", holdfast.ErrBusy},
		{"stale", holdfast.ErrStale},
		{"denied", holdfast.ErrDenied},
		{"unauthenticated", holdfast.ErrUnauthenticated},
		{"invalid", holdfast.ErrInvalid},
		{"unknown", holdfast.ErrOutcomeUnknown},
		{"held", holdfast.ErrStillHeld},
		{"unavailable", holdfast.ErrUnavailable},
	}
	for _, kind := range kinds {
		if errors.Is(err, kind.err) {
			return kind.name
		}
	}
	return "other"
}

func seconds(count float64) time.Duration {
	return time.Duration(count * float64(time.Second))
}
