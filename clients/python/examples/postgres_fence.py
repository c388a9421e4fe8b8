"""Changes a row in a transaction that refuses former holders. Needs psycopg and the PG* variables.

docs/guide/fencing.md explains the statements, and the errors after which to repeat them.
"""

import psycopg

import holdfast_client

LOCK = "doc/a"
SETUP = """SELECT pg_advisory_xact_lock(1);
    CREATE TABLE IF NOT EXISTS doc (id text PRIMARY KEY, body text, fence bigint NOT NULL);
    INSERT INTO doc SELECT 'a', '', 0 WHERE NOT EXISTS (SELECT FROM doc WHERE id = 'a')"""
END_FORMER_HOLDERS = """SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE datname = current_database()
    AND NULLIF(split_part(application_name, md5(%s) || ':', 2), '')::bigint < %s"""
LIMIT_PAUSES = "SET LOCAL idle_in_transaction_session_timeout = '30s'"
SHOW_TOKEN = "SELECT set_config('application_name', md5(%s) || ':' || %s, true)"
READ = "UPDATE doc SET fence = GREATEST(fence, %s) WHERE id = 'a' AND fence <= %s RETURNING body"
WRITE = "UPDATE doc SET body = %s WHERE id = 'a' AND fence <= %s"

# PgBouncer may lose prepared statements.
with (
    psycopg.connect(autocommit=True, prepare_threshold=None) as db,
    holdfast_client.connect(ttl=30) as hf,
):
    db.execute(SETUP)
    with hf.lock(LOCK, wait=30) as held:
        # A former holder that is paused in its transaction would keep the row locked.
        db.execute(END_FORMER_HOLDERS, (LOCK, held.floor))
        with db.transaction():
            db.execute(LIMIT_PAUSES)
            db.execute(SHOW_TOKEN, (LOCK, held.token))
            # Reading raises the fence, which shuts out every former holder.
            row = db.execute(READ, (held.floor, held.token)).fetchone()
            if row is None:
                raise SystemExit("refused: a later holder has raised the fence")
            db.execute(WRITE, (row[0] + "x", held.token))
        print(f"wrote the row with token {held.token}")
