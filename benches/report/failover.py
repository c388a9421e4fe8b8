"""How long writes pause when the leader is killed."""

import statistics
import time
from collections.abc import Iterator
from contextlib import suppress

from members import PATIENCE_SECONDS, Cluster
from rates import Setup, started

KILLS = 7
# etcd loses a write that it has sent to the dead leader, so a client has to try again.
ATTEMPT_SECONDS = 0.05


def pause_ms(cluster: Cluster) -> float:
    # Lets the member that has started last connect to the others.
    time.sleep(1)
    leader, began = cluster.leader(), time.monotonic()
    cluster.do("kill", member=leader)
    while time.monotonic() < began + PATIENCE_SECONDS:
        with suppress(OSError):
            cluster.get((leader + 1) % 3, "/v3/kv/put", {"key": "AA=="}, ATTEMPT_SECONDS)
            break
    else:
        raise TimeoutError("no member has taken over")
    took = time.monotonic() - began
    cluster.do("restart", member=leader)
    return took * 1000


def pauses(setup: Setup) -> Iterator[str]:
    yield f"| after {KILLS} kills | median ms | longest ms |"
    yield "| --- | --: | --: |"
    for name, program in [("etcd", setup.etcd), ("Holdfast", setup.holdfast)]:
        with started(program, setup) as cluster:
            times = [pause_ms(cluster) for _ in range(KILLS)]
        yield f"| {name} | {statistics.median(times):,.0f} | {max(times):,.0f} |"
