"""Lets a running job finish after SIGTERM: see docs/guide/python.md.

`jobs` is your own module: `next_job` returns the id of the next job, and `work` runs it.
"""

import signal

import holdfast_client
from jobs import next_job, work

hf = holdfast_client.connect()
signal.signal(signal.SIGTERM, lambda *_: hf.close())
try:
    while True:
        hf.once("billing/invoices", next_job(), lambda attempt: work(attempt.id))
except holdfast_client.Closed:
    pass  # Another instance continues.
