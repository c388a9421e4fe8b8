// As counter.py.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"holdfast.invalid/holdfast"
)

func now() int64 { return time.Now().UnixMilli() }

func increment(ctx context.Context, hf *holdfast.Client, name string) error {
	var value int
	var granted, read, written int64
	asked := now()
	err := hf.Lock(name).Do(ctx, func(ctx context.Context, h *holdfast.Held) error {
		granted = now()
		text, found, err := h.Get(ctx, name+".count")
		if found {
			value, err = strconv.Atoi(text)
		}
		if err != nil {
			return err
		}
		value++
		read = now()
		err = h.Put(ctx, name+".count", strconv.Itoa(value))
		written = now()
		return err
	})
	if err == nil {
		fmt.Println(value, asked, granted, read, written, now())
	}
	return err
}

func main() {
	ctx := context.Background()
	hf, err := holdfast.Connect(ctx, holdfast.FromEnv())
	for names := bufio.NewScanner(os.Stdin); err == nil && names.Scan(); {
		err = increment(ctx, hf, names.Text())
	}
	if err == nil {
		err = hf.Close()
	}
	if err != nil {
		log.Fatal(err)
	}
}
