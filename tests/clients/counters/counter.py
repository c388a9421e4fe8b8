"""Increments the counter that each line of its input names, and prints the times of the steps."""

import sys
import time

import holdfast_client


def now() -> int:
    return time.time_ns() // 1_000_000


with holdfast_client.connect() as hf:
    for name in map(str.strip, sys.stdin):
        asked = now()
        with hf.lock(name) as held:
            granted = now()
            value = int(held.get(f"{name}.count") or 0) + 1
            read = now()
            held.put(f"{name}.count", str(value))
            written = now()
        print(value, asked, granted, read, written, now(), flush=True)
