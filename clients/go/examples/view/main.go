// Follows a setting with the argument "react". Otherwise it publishes an address, and follows all instances.
//
// docs/guide/configuration.md explains views and published keys.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"slices"

	"holdfast.invalid/holdfast"
)

func main() {
	ctx := context.Background()
	hf, err := holdfast.Connect(ctx, holdfast.FromEnv())
	if err != nil {
		log.Fatal(err)
	}
	if slices.Contains(os.Args, "react") {
		err = react(ctx, hf)
	} else {
		err = discover(ctx, hf)
	}
	hf.Close()
	log.Fatal(err)
}

func react(ctx context.Context, hf *holdfast.Client) error {
	config, err := hf.View(ctx, "config/")
	if err != nil {
		return err
	}
	defer config.Close()
	// A request handler would only call config.Snapshot(), which needs no network call.
	for state := config.Snapshot(); err == nil; state, err = config.Next(ctx, state) {
		color, _ := state.Get("config/color")
		fmt.Println("color:", color, "stale:", state.Stale())
	}
	return err
}

func discover(ctx context.Context, hf *holdfast.Client) error {
	if err := hf.Publish(ctx, "services/api/host-2", "10.0.0.8:8080"); err != nil {
		return err
	}
	api, err := hf.View(ctx, "services/api/")
	if err != nil {
		return err
	}
	defer api.Close()
	for state := api.Snapshot(); err == nil; state, err = api.Next(ctx, state) {
		var addresses []string
		for _, address := range state.All() {
			addresses = append(addresses, address)
		}
		fmt.Println(addresses)
	}
	return err
}
