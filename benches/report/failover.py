"""How long writes pause when the leader is killed."""

import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial

from members import PATIENCE_SECONDS, Cluster
from paired import head, in_turn, row
from rates import Setup, started

KILLS = 7
# etcd loses a write that it has sent to the dead leader, so a client has to try again.
ATTEMPT_SECONDS = 0.05


def pause_and_sync_ms(cluster: Cluster) -> tuple[float, float]:
    # Lets the member that has started last connect to the others.
    time.sleep(1)
    before = cluster.syncs()
    leader, began = cluster.leader(), time.monotonic()
    cluster.do("kill", member=leader)
    while time.monotonic() < began + PATIENCE_SECONDS:
        with suppress(OSError):
            cluster.get((leader + 1) % 3, "/v3/kv/put", {"key": "AA=="}, ATTEMPT_SECONDS)
            break
    else:
        raise TimeoutError("no member has taken over")
    took = time.monotonic() - began
    sync_ms = cluster.longest_sync_ms(before)
    cluster.do("restart", member=leader)
    return took * 1000, sync_ms


def pauses(setup: Setup) -> Iterator[str]:
    """The rows of other builds are only printed."""
    programs = {"etcd": setup.etcd, "Holdfast": setup.holdfast, **setup.others}
    with ExitStack() as stack:
        clusters = [stack.enter_context(started(it, setup)) for it in programs.values()]
        results = in_turn(KILLS, [partial(pause_and_sync_ms, it) for it in clusters])
    yield head(f"after {KILLS} kills", "median ms", "shortest", "longest", "longest sync, ms")
    for name, rounds in zip(programs, results, strict=True):
        times, syncs = zip(*rounds, strict=True)
        figures = statistics.median(times), min(times), max(times), max(syncs)
        line = row(name, *(f"{it:,.0f}" for it in figures))
        if name in setup.others:
            print(line)
        else:
            yield line
