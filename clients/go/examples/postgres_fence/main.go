// Updates a row in PostgreSQL, which refuses a holder that was replaced. It calls psql with the PG variables.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strings"

	"holdfast.invalid/holdfast"
)

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	hf, err := holdfast.Connect(ctx, holdfast.FromEnv())
	if err != nil {
		return err
	}
	defer hf.Close()

	return hf.Lock("doc/a").Do(ctx, func(ctx context.Context, h *holdfast.Held) error {
		psql := exec.CommandContext(ctx, "psql", "-XqAt", "-v", "ON_ERROR_STOP=1",
			"-v", fmt.Sprint("token=", h.Token), "-v", fmt.Sprint("floor=", h.Floor))
		psql.Stdin, psql.Stderr = strings.NewReader(script), os.Stderr
		rows, err := psql.Output()
		if err != nil {
			return err
		}
		if len(rows) == 0 {
			return errors.New("refused: a later holder has raised the fence")
		}
		fmt.Println("wrote the row with token", h.Token)
		return nil
	})
}

const script = `
SET client_min_messages = warning;
CREATE TABLE IF NOT EXISTS doc (id text PRIMARY KEY, body text, fence bigint NOT NULL);
INSERT INTO doc VALUES ('a', '', 0) ON CONFLICT DO NOTHING;
UPDATE doc SET fence = GREATEST(fence, :floor), body = body || 'x' WHERE id = 'a' AND fence <= :token RETURNING id;
`
