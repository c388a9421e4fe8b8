"""An elected leader whose writes to PostgreSQL are fenced: see docs/guide/fencing.md."""

import signal
import socket
import sys

import holdfast_client
import psycopg

ELECTION = "billing/scheduler"
# A former leader that is frozen within a transaction would keep the fence's row locked.
END_FORMER_LEADERS = """SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE datname = current_database()
    AND NULLIF(split_part(application_name, md5(%s) || ':', 2), '')::bigint < %s"""
LIMIT_PAUSES = "SET LOCAL idle_in_transaction_session_timeout = '30s'"
SHOW_TOKEN = "SELECT set_config('application_name', md5(%s) || ':' || %s, true)"
RAISE_FENCE = """INSERT INTO fence VALUES (%s, %s) ON CONFLICT (election)
    DO UPDATE SET token = excluded.token WHERE fence.token <= excluded.token"""


def lead(term: holdfast_client.Term) -> str:
    """Writes once a second. Returns why it has stopped."""
    mine = (ELECTION, term.token)
    # PgBouncer may lose prepared statements.
    with psycopg.connect(autocommit=True, prepare_threshold=None) as db:
        db.execute(END_FORMER_LEADERS, mine)
        while term.valid:
            with db.transaction():
                db.execute(LIMIT_PAUSES)
                db.execute(SHOW_TOKEN, mine)
                if db.execute(RAISE_FENCE, mine).rowcount == 0:
                    return "a later leader has written"
                # Your own reads and writes go here.
                db.execute("INSERT INTO tick (token) VALUES (%s)", [term.token])
            term.sleep(1)  # It returns at once when the term ends.
    return "the term is over"


# Exiting resigns, so the next candidate need not wait for the TTL.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with holdfast_client.connect(ttl=30) as hf:
    # Each round waits until this process leads.
    for term in hf.lead(ELECTION, value=socket.gethostname()):
        with term:
            print("leading with token", term.token, flush=True)
            try:
                reason = lead(term)
            except psycopg.Error as error:
                reason = str(error)
            print("stopped:", reason, flush=True)
            term.sleep(1)  # Without this pause, an outage of PostgreSQL would make the loop spin.
