// Changes a row in a transaction that refuses former holders. Needs `pg` and the PG* variables.
//
// docs/guide/fencing.md explains the statements, and the errors after which to repeat them.

import { connect } from "holdfast-client";
import pg from "pg";

const LOCK = "doc/a";
const SETUP = `SELECT pg_advisory_xact_lock(1);
  CREATE TABLE IF NOT EXISTS doc (id text PRIMARY KEY, body text, fence bigint NOT NULL);
  INSERT INTO doc SELECT 'a', '', 0 WHERE NOT EXISTS (SELECT FROM doc WHERE id = 'a')`;
const END_FORMER_HOLDERS = `SELECT pg_terminate_backend(pid) FROM pg_stat_activity
  WHERE datname = current_database()
  AND NULLIF(split_part(application_name, md5($1) || ':', 2), '')::bigint < $2`;
const LIMIT_PAUSES = "SET LOCAL idle_in_transaction_session_timeout = '30s'";
const SHOW_TOKEN = "SELECT set_config('application_name', md5($1) || ':' || $2, true)";
const READ =
  "UPDATE doc SET fence = GREATEST(fence, $1) WHERE id = 'a' AND fence <= $2 RETURNING body";
const WRITE = "UPDATE doc SET body = $1 WHERE id = 'a' AND fence <= $2";

const hf = await connect({ ttlMs: 30_000 });
const db = new pg.Client();
// A successor or the timeout can end the connection. The next query then fails.
db.on("error", (error) => console.error("the connection has ended:", error.message));
try {
  await db.connect();
  await db.query(SETUP);
  await hf.lock(LOCK, { waitMs: 30_000 }, async ({ token, floor }) => {
    // A former holder that is paused in its transaction would keep the row locked.
    await db.query(END_FORMER_HOLDERS, [LOCK, floor]);

    await db.query("BEGIN");
    await db.query(LIMIT_PAUSES);
    await db.query(SHOW_TOKEN, [LOCK, token]);
    // Reading raises the fence, which shuts out every former holder.
    const [row] = (await db.query(READ, [floor, token])).rows;
    if (!row) throw new Error("refused: a later holder has raised the fence");
    await db.query(WRITE, [`${row.body}x`, token]);
    await db.query("COMMIT");
    console.log("wrote the row with token", token);
  });
} finally {
  // This also rolls back a transaction that has failed.
  await db.end();
  await hf.close();
}
