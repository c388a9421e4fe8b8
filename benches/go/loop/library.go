// The works of the lean clients, each with its system's usual library for Go, and that library's defaults.
package main

import (
	"errors"
	"fmt"
	"time"

	"github.com/go-zookeeper/zk"
	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/etcdserver/api/v3lock/v3lockpb"
	"holdfast.invalid/holdfast"
)

// A replica of NATS can respond with a value whose delete it has not yet applied, so a waiter also tries again by itself.
const natsRetry = 20 * time.Millisecond

// calls is a client that consists of three functions.
type calls struct{ take, free, close func() }

func (c calls) lock()   { c.take() }
func (c calls) unlock() { c.free() }
func (c calls) end()    { c.close() }

func withHoldfast(address string, name int, _ bool) rival {
	client := must(holdfast.Connect(ctx, holdfast.Config{Endpoints: []string{address}}))
	lock := client.Lock(lockName(name))
	var held *holdfast.Held
	return calls{
		take:  func() { held = must(lock.Acquire(ctx)) },
		free:  func() { check(held.Release()) },
		close: func() { check(client.Close()) },
	}
}

func withClientv3(address string, name int, _ bool) rival {
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{address}}))
	session, service := must(concurrency.NewSession(client)), v3lockpb.NewLockClient(client.ActiveConnection())
	request := &v3lockpb.LockRequest{Name: []byte(lockName(name)), Lease: int64(session.Lease())}
	var key []byte
	return calls{
		take:  func() { key = must(service.Lock(ctx, request)).Key },
		free:  func() { must(service.Unlock(ctx, &v3lockpb.UnlockRequest{Key: key})) },
		close: func() { check(session.Close()) },
	}
}

func withZk(address string, name int, _ bool) rival {
	client, _, err := zk.Connect([]string{address}, 30*time.Second, zk.WithLogInfo(false))
	check(err)
	// It connects in the background, and the server would not accept all clients at once.
	must(client.Sync("/"))
	lock := zk.NewLock(client, fmt.Sprint("/", run, "-", name), zk.WorldACL(zk.PermAll))
	return calls{take: func() { check(lock.Lock()) }, free: func() { check(lock.Unlock()) }, close: client.Close}
}

// withNats creates a key, and deletes that revision. A waiter watches the key.
func withNats(address string, name int, isShared bool) rival {
	client := must(nats.Connect(address))
	bucket, key := must(must(jetstream.New(client)).KeyValue(ctx, "locks")), fmt.Sprint("library.", run, ".", name)
	deleted := make(chan struct{}, 1)
	if isShared {
		go notifyOfDeletes(must(bucket.Watch(ctx, key, jetstream.UpdatesOnly())), deleted)
	}
	var revision uint64
	take := func() {
		for {
			var err error
			if revision, err = bucket.Create(ctx, key, []byte(run)); err == nil {
				return
			}
			var refusal *jetstream.APIError
			require(errors.As(err, &refusal), err)
			if isShared {
				select {
				case <-deleted:
				case <-time.After(natsRetry):
				}
			}
		}
	}
	return calls{take: take, free: func() { check(bucket.Delete(ctx, key, jetstream.LastRevision(revision))) }, close: client.Close}
}

func notifyOfDeletes(watcher jetstream.KeyWatcher, deleted chan<- struct{}) {
	for entry := range watcher.Updates() {
		if entry != nil && entry.Operation() == jetstream.KeyValueDelete && len(deleted) == 0 {
			deleted <- struct{}{}
		}
	}
}

func withPgx(address string, name int, isShared bool) rival {
	client := must(pgx.Connect(ctx, "postgres://bench@"+address+"/postgres?sslmode=disable"))
	first, take, free := rowStatements(name, isShared)
	for _, statement := range first {
		must(client.Exec(ctx, statement))
	}
	// Unlike Exec without arguments, Query prepares its statement.
	changesRow := func(statement string) bool {
		return len(must(pgx.CollectRows(must(client.Query(ctx, statement)), pgx.RowTo[any]))) > 0
	}
	return calls{
		take: func() {
			for !changesRow(take) {
				must(client.WaitForNotification(ctx))
			}
		},
		free:  func() { require(changesRow(free), "PostgreSQL has refused a release") },
		close: func() { check(client.Close(ctx)) },
	}
}

var works = map[string]work{
	"session":      contend(withHoldfast, true),
	"lock-service": contend(withClientv3, true),
	"zookeeper":    contend(withZk, true),
	"nats":         contend(withNats, false),
	"row":          contend(withPgx, false),
}
