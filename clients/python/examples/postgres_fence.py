"""Changes a row that refuses former holders. Needs psycopg and the PG* variables."""

import psycopg

import holdfast_client

SETUP = """SELECT pg_advisory_xact_lock(1);
    CREATE TABLE IF NOT EXISTS doc (id text PRIMARY KEY, body text, fence bigint NOT NULL);
    INSERT INTO doc VALUES ('a', '', 0) ON CONFLICT DO NOTHING"""
READ = "UPDATE doc SET fence = GREATEST(fence, %s) WHERE id = 'a' AND fence <= %s RETURNING body"
WRITE = "UPDATE doc SET body = %s WHERE id = 'a' AND fence <= %s"

with psycopg.connect(autocommit=True) as db, holdfast_client.connect() as hf:
    db.execute(SETUP)
    with hf.lock("doc/a", wait=30) as held:
        # Reading raises the fence, which shuts out every former holder.
        row = db.execute(READ, (held.floor, held.token)).fetchone()
        if row is None or not db.execute(WRITE, (row[0] + "x", held.token)).rowcount:
            raise SystemExit("a later holder has written the row")
        print(f"wrote the row with token {held.token}")
