"""Runs a job unless another process is running it."""

import holdfast_client

with holdfast_client.connect() as hf:
    try:
        with hf.lock("nightly-report", wait=0) as held:
            print(f"writing the report with token {held.token}", flush=True)
            held.sleep(1)
            held.put("reports/latest", "done")  # Refused if the lock is lost.
    except holdfast_client.Busy as busy:
        print(f"skipped: {busy}")
