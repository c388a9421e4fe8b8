package main

import (
	"context"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

// Each goroutine has a session, because two mutexes of one session do not exclude each other.
func connect(endpoints []string) (newCycle func(name string) cycle, disconnect func()) {
	client := must(clientv3.New(clientv3.Config{Endpoints: endpoints}))
	return func(name string) cycle {
		mutex := concurrency.NewMutex(must(concurrency.NewSession(client)), name)
		return func(ctx context.Context) error {
			if err := mutex.Lock(ctx); err != nil {
				return err
			}
			return mutex.Unlock(ctx)
		}
	}, func() { client.Close() }
}
