// The works of Holdfast's library.
package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"holdfast.invalid/holdfast"
)

const shardCount = 256

func connect() *holdfast.Client {
	settings := holdfast.FromEnv()
	if label != "" {
		settings.OnLock = func(_ context.Context, event *holdfast.LockEvent) { event.Label = label }
	}
	return must(holdfast.Connect(ctx, settings))
}

func nothing(context.Context, *holdfast.Held) error { return nil }
func cycle(lock holdfast.Lock) step                 { return func() { check(lock.Do(ctx, nothing)) } }
func hold(lock holdfast.Lock) *holdfast.Held        { return must(lock.Acquire(ctx)) }

var hf = sync.OnceValue(func() *holdfast.Client {
	client := connect()
	atEnd = func() { check(client.Close()) }
	return client
})

// beside takes a shared lock while another client holds it many times.
func beside(describe func(*holdfast.Client) holdfast.Lock) work {
	return func(holders int) func(int) step {
		other := connect()
		each(holders, 64, func(int) { hold(describe(other)) })
		return same(cycle(describe(hf())))
	}
}

func once(id func() string) work {
	return func(names int) func(int) step {
		return func(caller int) step {
			return func() {
				must(hf().Once(name(caller, names), id()).Do(ctx, func(context.Context, *holdfast.Attempt) error { return nil }))
			}
		}
	}
}

// proclaim waits until all observers have the value. A hundred of them share a client.
func proclaim(observers int) func(int) step {
	term, seen := hold(hf().Lock(own+"leader")), make(chan struct{}, observers)
	check(term.Proclaim(ctx, fresh()))
	var client *holdfast.Client
	for number := range observers {
		if number%100 == 0 {
			client = connect()
		}
		go func(client *holdfast.Client) {
			for _, err := range client.Observe(ctx, own+"leader") {
				check(err)
				seen <- struct{}{}
			}
		}(client)
		<-seen
	}
	return same(func() {
		check(term.Proclaim(ctx, fresh()))
		await(seen, observers)
	})
}

// group lets a guest join and leave, and waits until all members have seen both. Ten of them share a client.
func group(members int) func(int) step {
	seen := make(chan struct{}, members)
	follow := func(ctx context.Context, client *holdfast.Client, member string, changed func([]string)) {
		for ids, err := range client.Group(own+"group", member).Join(ctx) {
			if ctx.Err() == nil {
				check(err)
				changed(ids)
			}
		}
	}
	var client *holdfast.Client
	for number := range members {
		if number%10 == 0 {
			client = connect()
		}
		isNew, hadGuest := true, false
		go follow(ctx, client, fmt.Sprint("host-", number), func(ids []string) {
			if hasGuest := slices.Contains(ids, "guest"); isNew || hasGuest != hadGuest {
				isNew, hadGuest = false, hasGuest
				seen <- struct{}{}
			}
		})
		<-seen
	}
	return same(func() {
		visit, leave := context.WithCancel(ctx)
		go follow(visit, hf(), "guest", func([]string) {})
		await(seen, members)
		leave()
		await(seen, members)
	})
}

// shards lets a guest join until it works on half of its even share, and leave until the members have all shards again.
func shards(members int) func(int) step {
	var hosts, guest atomic.Int64
	share := func(ctx context.Context, client *holdfast.Client, member string, owned *atomic.Int64) {
		err := client.Group(own+"shards", member).Shards(ctx, shardCount, func(ctx context.Context, _ int, _ *holdfast.Held) error {
			owned.Add(1)
			defer owned.Add(-1)
			<-ctx.Done()
			return nil
		})
		require(ctx.Err() != nil, err)
	}
	reach := func(owned *atomic.Int64, count int) {
		for owned.Load() < int64(count) {
			time.Sleep(500 * time.Microsecond)
		}
	}
	for number := range members {
		go share(ctx, connect(), fmt.Sprint("host-", number), &hosts)
	}
	return same(func() {
		visit, leave := context.WithCancel(ctx)
		go func() {
			reach(&guest, shardCount/(members+1)/2)
			leave()
		}()
		share(visit, hf(), "guest", &guest)
		reach(&hosts, shardCount)
	})
}

var works = map[string]work{
	"lock": func(names int) func(int) step {
		return func(caller int) step { return cycle(hf().Lock(name(caller, names))) }
	},
	"lock-apart": func(names int) func(int) step {
		return func(caller int) step { return cycle(connect().Lock(name(caller, names))) }
	},
	"lock-beside": func(held int) func(int) step {
		each(held, 64, func(number int) { hold(hf().Lock(fmt.Sprint(own, "held", number))) })
		return same(cycle(hf().Lock(own + "busy")))
	},
	"all": func(names int) func(int) step {
		var locks []holdfast.Lock
		for number := range names {
			locks = append(locks, hf().Lock(name(number, names)))
		}
		return same(cycle(hf().All(locks...)))
	},
	"elect": func(names int) func(int) step {
		return func(caller int) step {
			election := connect().Election(name(caller, names), "address")
			return func() { check(election.Lead(ctx, nothing)) }
		}
	},
	"proclaim": proclaim,
	"semaphore": func(limit int) func(int) step {
		return same(cycle(hf().Semaphore(own+"permits", limit)))
	},
	"semaphore-beside": beside(func(c *holdfast.Client) holdfast.Lock { return c.Semaphore(own+"permits", 10_000) }),
	"read-beside":      beside(func(c *holdfast.Client) holdfast.Lock { return c.ReadLock(own + "rw") }),
	"read-write": func(writeEvery int) func(int) step {
		return func(caller int) step {
			if caller%writeEvery == 0 {
				return cycle(hf().Lock(own + "rw"))
			}
			return cycle(hf().ReadLock(own + "rw"))
		}
	},
	"group":     group,
	"shards":    shards,
	"once":      once(fresh),
	"once-done": once(func() string { return "same" }),
	"fenced": func(size int) func(int) step {
		held := hold(hf().Lock(own + "fence"))
		return same(func() { check(held.Put(ctx, own+"key", filler[:size])) })
	},
	"put": func(size int) func(int) step {
		return same(func() { check(hf().Put(ctx, own+"key", filler[:size])) })
	},
	"get": func(size int) func(int) step {
		check(hf().Put(ctx, own+"key", filler[:size]))
		return same(func() {
			value, _, err := hf().Get(ctx, own+"key")
			require(len(value) == size, "the value is missing: ", err)
		})
	},
	"publish": func(int) func(int) step {
		return same(func() { check(hf().Publish(ctx, own+"address", fresh())) })
	},
	"view-load": func(keys int) func(int) step {
		return same(func() {
			view := must(hf().View(ctx, config(keys)))
			require(view.Snapshot().Len() >= keys, "keys are missing")
			view.Close()
		})
	},
	"view-change": func(keys int) func(int) step {
		view := must(hf().View(ctx, config(keys)))
		return same(func() {
			before := view.Snapshot()
			check(hf().Put(ctx, config(keys)+"changing", own+fresh()))
			must(view.Next(ctx, before))
		})
	},
}
