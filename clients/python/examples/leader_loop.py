"""Schedules while this process leads, and campaigns again after a loss."""

import socket

import holdfast_client

ticks = 0
with holdfast_client.connect() as hf:
    for term in hf.lead("scheduler", value=socket.gethostname()):
        with term:
            while ticks < 3 and term.sleep(0.2):  # False at once when the term ends.
                ticks += 1
                print(f"tick {ticks} with token {term.token}", flush=True)
        if ticks == 3:  # A service would continue for ever.
            break
