// Changes a row in a transaction that refuses former holders. It calls psql with the PG variables.
//
// docs/guide/fencing.md explains the statements, and the errors after which to repeat them.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strings"
	"time"

	"holdfast.invalid/holdfast"
)

const lock = "doc/a"

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	config := holdfast.FromEnv()
	config.TTL = 30 * time.Second
	hf, err := holdfast.Connect(ctx, config)
	if err != nil {
		return err
	}
	defer hf.Close()

	return hf.Lock(lock).Do(ctx, func(ctx context.Context, h *holdfast.Held) error {
		psql := exec.CommandContext(ctx, "psql", "-XqAt", "-v", "ON_ERROR_STOP=1", "-v", "lock="+lock,
			"-v", fmt.Sprint("token=", h.Token), "-v", fmt.Sprint("floor=", h.Floor))
		psql.Stdin, psql.Stderr = strings.NewReader(script), os.Stderr
		rows, err := psql.Output()
		if err != nil {
			return err
		}
		if !strings.Contains(string(rows), "written") {
			return errors.New("refused: a later holder has raised the fence")
		}
		fmt.Println("wrote the row with token", h.Token)
		return nil
	})
}

const script = `
SET client_min_messages = warning;
CREATE TABLE IF NOT EXISTS doc (id text PRIMARY KEY, body text, fence bigint NOT NULL);
INSERT INTO doc SELECT 'a', '', 0 WHERE NOT EXISTS (SELECT FROM doc WHERE id = 'a');

-- A former holder that is paused in its transaction would keep the row locked.
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database()
	AND NULLIF(split_part(application_name, md5(:'lock') || ':', 2), '')::bigint < :floor;

BEGIN;
SET LOCAL idle_in_transaction_session_timeout = '30s';
SELECT set_config('application_name', md5(:'lock') || ':' || :token, true);
UPDATE doc SET fence = GREATEST(fence, :floor), body = body || 'x' WHERE id = 'a' AND fence <= :token RETURNING 'written';
COMMIT;
`
