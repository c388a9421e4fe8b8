// The works of holdfast.go with etcd's client, and those that fill a store.
package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	recipe "go.etcd.io/etcd/client/v3/experimental/recipes"
)

const putsPerTransaction = 100

func connect() *clientv3.Client {
	return must(clientv3.New(clientv3.Config{Endpoints: endpoints, TLS: trust(), Username: user, Password: password}))
}

var etcd = sync.OnceValue(connect)

// Each caller needs a session, because two mutexes of one session do not exclude each other.
func session(client *clientv3.Client) *concurrency.Session {
	opened := must(concurrency.NewSession(client))
	atEnd = func() { check(opened.Close()) }
	return opened
}

func cycle(mutexes ...*concurrency.Mutex) step {
	return func() {
		for _, mutex := range mutexes {
			check(mutex.Lock(ctx))
		}
		for _, mutex := range mutexes {
			check(mutex.Unlock(ctx))
		}
	}
}

func locks(client func() *clientv3.Client) work {
	return func(names int) func(int) step {
		return func(caller int) step { return cycle(concurrency.NewMutex(session(client()), name(caller, names))) }
	}
}

func fencedPut(mutex *concurrency.Mutex, key, value string) {
	require(must(etcd().Txn(ctx).If(mutex.IsOwner()).Then(clientv3.OpPut(key, value)).Commit()).Succeeded, "the lock is lost")
}

// once reads, locks, reads again, and records a start and a result.
func once(id func() string) work {
	return func(names int) func(int) step {
		return func(caller int) step {
			mutex := concurrency.NewMutex(session(etcd()), name(caller, names))
			return func() {
				key := name(caller, names) + ".once/" + id()
				if must(etcd().Get(ctx, key)).Count > 0 {
					return
				}
				check(mutex.Lock(ctx))
				if must(etcd().Get(ctx, key)).Count == 0 {
					fencedPut(mutex, key, filler[:100])
					fencedPut(mutex, key, filler[:130])
				}
				check(mutex.Unlock(ctx))
			}
		}
	}
}

// mirror loads the keys with a prefix, and watches from there.
func mirror(ctx context.Context, client *clientv3.Client, prefix string) (map[string]string, clientv3.WatchChan) {
	found, values := must(client.Get(ctx, prefix, clientv3.WithPrefix())), map[string]string{}
	for _, pair := range found.Kvs {
		values[string(pair.Key)] = string(pair.Value)
	}
	return values, client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(found.Header.Revision+1))
}

func proclaim(observers int) func(int) step {
	election, seen := concurrency.NewElection(session(etcd()), own+"leader"), make(chan struct{}, observers)
	check(election.Campaign(ctx, fresh()))
	var shared *concurrency.Session
	for number := 0; number < observers; number++ {
		if number%100 == 0 {
			shared = session(connect())
		}
		go func(shared *concurrency.Session) {
			for range concurrency.NewElection(shared, own+"leader").Observe(ctx) {
				seen <- struct{}{}
			}
		}(shared)
		<-seen
	}
	return same(func() {
		check(election.Proclaim(ctx, fresh()))
		await(seen, observers)
	})
}

// A member of a group is a key with a lease, and watches the prefix.
func group(members int) func(int) step {
	seen := make(chan struct{}, members)
	var shared *concurrency.Session
	for number := 0; number < members; number++ {
		if number%10 == 0 {
			shared = session(connect())
		}
		must(etcd().Put(ctx, fmt.Sprint(own, "group/host-", number), "", clientv3.WithLease(shared.Lease())))
		_, changes := mirror(ctx, shared.Client(), own+"group/")
		go func() {
			for change := range changes {
				for _, event := range change.Events {
					if strings.HasSuffix(string(event.Kv.Key), "guest") {
						seen <- struct{}{}
					}
				}
			}
		}()
	}
	return same(func() {
		visit, leave := context.WithCancel(ctx)
		must(etcd().Put(ctx, own+"group/guest", "", clientv3.WithLease(shared.Lease())))
		mirror(visit, etcd(), own+"group/")
		await(seen, members)
		leave()
		must(etcd().Delete(ctx, own+"group/guest"))
		await(seen, members)
	})
}

// fill writes keys below $PREFIX. With a lease, each is a held lock of etcd's kind.
func fill(areLocks bool) work {
	return func(count int) func(int) step {
		var leases []clientv3.LeaseID
		for areLocks && len(leases) < 100 {
			leases = append(leases, must(etcd().Grant(ctx, 3600)).ID)
		}
		put := func(number int) clientv3.Op {
			key := fmt.Sprintf("%s%07d", os.Getenv("PREFIX"), number)
			if !areLocks {
				return clientv3.OpPut(key, filler[:100])
			}
			lease := leases[number%len(leases)]
			return clientv3.OpPut(fmt.Sprintf("%s/%x", key, lease), filler[:32], clientv3.WithLease(lease))
		}
		return same(func() {
			each((count+putsPerTransaction-1)/putsPerTransaction, 8, func(batch int) {
				var puts []clientv3.Op
				for number := batch * putsPerTransaction; number < count && len(puts) < putsPerTransaction; number++ {
					puts = append(puts, put(number))
				}
				must(etcd().Txn(ctx).Then(puts...).Commit())
			})
		})
	}
}

var works = map[string]work{
	"lock":       locks(etcd),
	"lock-apart": locks(connect),
	"lock-beside": func(held int) func(int) step {
		shared := session(etcd())
		each(held, 64, func(number int) { check(concurrency.NewMutex(shared, fmt.Sprint(own, "held", number)).Lock(ctx)) })
		return same(cycle(concurrency.NewMutex(shared, own+"busy")))
	},
	"all": func(names int) func(int) step {
		shared := session(etcd())
		var mutexes []*concurrency.Mutex
		for number := 0; number < names; number++ {
			mutexes = append(mutexes, concurrency.NewMutex(shared, name(number, names)))
		}
		return same(cycle(mutexes...))
	},
	"elect": func(names int) func(int) step {
		return func(caller int) step {
			election := concurrency.NewElection(session(connect()), name(caller, names))
			return func() {
				check(election.Campaign(ctx, "address"))
				check(election.Resign(ctx))
			}
		}
	},
	"proclaim": proclaim,
	"read-beside": func(holders int) func(int) step {
		other := session(connect())
		each(holders, 8, func(int) { check(recipe.NewRWMutex(other, own+"rw").RLock()) })
		mutex := recipe.NewRWMutex(session(etcd()), own+"rw")
		return same(func() {
			check(mutex.RLock())
			check(mutex.RUnlock())
		})
	},
	"read-write": func(writeEvery int) func(int) step {
		return func(caller int) step {
			mutex := recipe.NewRWMutex(session(etcd()), own+"rw")
			lock := mutex.RLock
			if caller%writeEvery == 0 {
				lock = mutex.Lock
			}
			return func() {
				check(lock())
				check(mutex.Unlock())
			}
		}
	},
	"group":     group,
	"once":      once(fresh),
	"once-done": once(func() string { return "same" }),
	"fenced": func(size int) func(int) step {
		mutex := concurrency.NewMutex(session(etcd()), own+"fence")
		check(mutex.Lock(ctx))
		return same(func() { fencedPut(mutex, own+"key", filler[:size]) })
	},
	"put": func(size int) func(int) step {
		return same(func() { must(etcd().Put(ctx, own+"key", filler[:size])) })
	},
	"get": func(size int) func(int) step {
		must(etcd().Put(ctx, own+"key", filler[:size]))
		return same(func() { require(must(etcd().Get(ctx, own+"key")).Count == 1, "the value is missing") })
	},
	"publish": func(int) func(int) step {
		lease := clientv3.WithLease(session(etcd()).Lease())
		return same(func() { must(etcd().Put(ctx, own+"address", fresh(), lease)) })
	},
	"view-load": func(keys int) func(int) step {
		return same(func() {
			watching, stop := context.WithCancel(ctx)
			defer stop()
			values, _ := mirror(watching, etcd(), config(keys))
			require(len(values) >= keys, "keys are missing")
		})
	},
	"view-change": func(keys int) func(int) step {
		values, changes := mirror(ctx, etcd(), config(keys))
		return same(func() {
			must(etcd().Put(ctx, config(keys)+"changing", own+fresh()))
			for _, event := range (<-changes).Events {
				values[string(event.Kv.Key)] = string(event.Kv.Value)
			}
		})
	},
	"fill-keys":  fill(false),
	"fill-locks": fill(true),
}
