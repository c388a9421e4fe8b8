package main

import (
	"context"
	"errors"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/pkg/transport"
	"go.uber.org/zap"
)

type etcdClient struct {
	*clientv3.Client
	ttl time.Duration

	mu      sync.Mutex
	session *concurrency.Session
}

func connect(endpoints []string, ttl time.Duration) (client, error) {
	trust, err := transport.TLSInfo{TrustedCAFile: os.Getenv("ETCDCTL_CACERT")}.ClientConfig()
	if err != nil {
		return nil, err
	}
	quiet := zap.Config{Level: zap.NewAtomicLevelAt(zap.FatalLevel), Encoding: "json"}
	etcd, err := clientv3.New(clientv3.Config{Endpoints: endpoints, TLS: trust, LogConfig: &quiet})
	return &etcdClient{Client: etcd, ttl: ttl}, err
}

// livingSession opens a new session if the last one has ended.
func (c *etcdClient) livingSession() (_ *concurrency.Session, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.session != nil {
		select {
		case <-c.session.Done():
		default:
			return c.session, nil
		}
	}
	c.session, err = concurrency.NewSession(c.Client, concurrency.WithTTL(int(c.ttl.Seconds())))
	return c.session, err
}

func (c *etcdClient) hold(name string) (func() error, error) {
	session, err := c.livingSession()
	if err != nil {
		return nil, err
	}
	return func() error {
		<-session.Done()
		return errors.New("the lease was not renewed")
	}, concurrency.NewMutex(session, name).Lock(context.Background())
}

func (c *etcdClient) cycle(name string, wait time.Duration) error {
	session, err := c.livingSession()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), wait)
	defer cancel()
	mutex := concurrency.NewMutex(session, name)
	if err := mutex.Lock(ctx); err != nil {
		return err
	}
	return mutex.Unlock(ctx)
}
