package main

import (
	"context"
	"log/slog"
	"time"

	"holdfast.invalid/holdfast"
)

type holdfastClient struct{ *holdfast.Client }

func connect(endpoints []string, ttl time.Duration) (client, error) {
	config := holdfast.FromEnv()
	config.Endpoints = endpoints
	config.TTL = ttl
	config.Logger = slog.New(slog.DiscardHandler)
	hf, err := holdfast.Connect(context.Background(), config)
	return holdfastClient{hf}, err
}

func (c holdfastClient) hold(name string) (func() error, error) {
	held, err := c.Lock(name).Acquire(context.Background())
	return func() error {
		<-held.Context().Done()
		return held.Release()
	}, err
}

func (c holdfastClient) cycle(name string, wait time.Duration) error {
	return c.Lock(name).Wait(wait).Do(context.Background(), func(context.Context, *holdfast.Held) error { return nil })
}
