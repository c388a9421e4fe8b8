"""A Celery task that bills each invoice once: see docs/guide/recipes.md.

`jobs` is your own module: `work` makes its changes in the transaction that it receives.
"""

import celery
import holdfast_client
import psycopg
from jobs import work

tasks = celery.Celery()
hf = holdfast_client.Client(ttl=90)


@tasks.task(
    acks_late=True,
    reject_on_worker_lost=True,
    retry_backoff=True,
    autoretry_for=[Exception],
    max_retries=None,
)
def bill(number: int) -> None:
    def book(attempt: holdfast_client.Attempt) -> None:
        with psycopg.connect() as db:  # The id and the work are one transaction.
            insert = "INSERT INTO billed VALUES (%s) ON CONFLICT DO NOTHING"
            if db.execute(insert, [attempt.id]).rowcount:
                work(db, number)

    hf.once(f"invoice/{number}", f"bill-{number}", book, attempts=None, retention=30 * 86_400)
