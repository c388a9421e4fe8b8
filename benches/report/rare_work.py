"""A start with many keys and a compaction, against other builds.

A profile makes code slower that its training has not run, and no rate would show that.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

from members import PATIENCE_SECONDS, Cluster, Result
from paired import head, in_turn, median, ratios, row, with_range
from rates import Setup, started
from usage import cpu_seconds

# Each compaction removes this many versions.
HISTORY = 200_000
POLL_SECONDS = 0.05


def start_follower(cluster: Cluster) -> Result:
    member = (cluster.leader() + 1) % 3
    cluster.do("stop", member=member)
    began = time.monotonic()
    cluster.do("restart", member=member)
    return {"seconds": time.monotonic() - began, "cpu": cpu_seconds(cluster.pids[member])}


def compact(cluster: Cluster) -> Result:
    def used() -> float:
        return sum(map(cpu_seconds, cluster.pids.values()))

    cluster.bench(f"txn10 --total {HISTORY // 10} --warmup 0 --timeout 120")
    began, before = time.monotonic(), used()
    cluster.call(0, "/v3/kv/compaction", {"revision": cluster.revision()})
    while True:
        # Also lets all members begin.
        time.sleep(POLL_SECONDS)
        seconds = time.monotonic() - began
        if not any(cluster.metric(it, "holdfast_removing_history") for it in cluster.pids):
            return {"seconds": seconds, "cpu": used() - before}
        if seconds > PATIENCE_SECONDS:
            raise TimeoutError(f"the history was not removed within {PATIENCE_SECONDS} s")


def compare(setup: Setup, keys: int) -> Iterator[str]:
    works = {
        f"a follower starts with {keys:,} keys": start_follower,
        f"a compaction removes {HISTORY:,} versions": compact,
    }
    yield head("case", "against", "s, that / Holdfast", "ratio", "CPU s", "ratio")
    with ExitStack() as stack:
        programs = [setup.holdfast, *setup.others.values()]
        clusters = [stack.enter_context(started(it, setup)) for it in programs]
        for cluster in clusters:
            cluster.bench(f"put --key-space {keys} --total 64 --warmup 0 --timeout 120")
        for title, work in works.items():
            ours, *others = in_turn(setup.rounds, [partial(work, it) for it in clusters])
            for name, theirs in zip(setup.others, others, strict=True):
                cells = []
                for field in ("seconds", "cpu"):
                    cells.append(f"{median(theirs, field):.2f} / {median(ours, field):.2f}")
                    cells.append(with_range(ratios(ours, theirs, field)))
                yield row(title, name, *cells)
