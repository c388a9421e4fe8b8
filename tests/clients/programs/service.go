// The programs in Go share this file, and each adds its function pay.
package main

import (
	"context"
	"errors"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"

	"holdfast.invalid/holdfast"
)

var config = holdfast.FromEnv()

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	hf, err := holdfast.Connect(ctx, config)
	if err != nil {
		log.Fatal(err)
	}
	_, err = hf.Once(os.Getenv("JOB"), "1").Do(ctx, pay)
	if err := errors.Join(err, hf.Close()); err != nil {
		log.Fatal(err)
	}
}

func callBank(ctx context.Context, method, path string) error {
	request, err := http.NewRequestWithContext(ctx, method, os.Getenv("BANK")+path, nil)
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}
	return nil
}
