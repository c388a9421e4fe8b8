"""What members take of their machine: when idle, for many keys, and for one operation."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from members import SETTLING_SECONDS, Cluster
from rates import Setup, Start, placed, started


def thread_nanos(cluster: Cluster) -> Counter[str]:
    """The processor time so far, by the role of the member and the name of the thread."""
    nanos: Counter[str] = Counter()
    leader = cluster.leader()
    for member, pid in cluster.pids.items():
        role = "leader" if member == leader else "both followers"
        for task in Path(f"/proc/{pid}/task").iterdir():
            # The thread may have ended.
            with suppress(FileNotFoundError, ProcessLookupError):
                name = (task / "comm").read_text().strip()
                nanos[f"{role} | {name}"] += int((task / "schedstat").read_text().split()[0])
    return nanos


def threads(setup: Setup, case: str, start: Start) -> Iterator[str]:
    arguments = placed(setup, case)
    yield "| members | thread | CPU µs for one operation |"
    yield "| --- | --- | --: |"
    with start(setup.holdfast, setup) as cluster:
        cluster.bench(f"{arguments} {setup.timing}")
        before = thread_nanos(cluster)
        count = cluster.bench(f"{arguments} --duration {setup.seconds} --warmup 0")["operations"]
        for thread, nanos in (thread_nanos(cluster) - before).most_common():
            if nanos / count >= 50:
                yield f"| {thread} | {nanos / count / 1000:.1f} |"


def idle(setup: Setup) -> Iterator[str]:
    with started(setup.holdfast, setup) as cluster:
        time.sleep(setup.seconds)
        before, seconds = thread_nanos(cluster), setup.rounds * setup.seconds
        time.sleep(seconds)
        percent = (thread_nanos(cluster) - before).total() / seconds / 1e7
        mib = cluster.memory_mib()
    yield f"Three idle members take {percent:.1f} % of a core together, and up to {mib} MiB each."


def restart(setup: Setup, keys: int) -> Iterator[str]:
    yield f"| {keys:,} keys | memory MiB | disk MiB | a killed follower serves again after |"
    yield "| --- | --: | --: | --: |"
    for name, program in [("etcd", setup.etcd), ("Holdfast", setup.holdfast)]:
        with started(program, setup) as cluster:
            cluster.bench(f"put --key-space {keys} --total 64 --warmup 0 --timeout 60")
            time.sleep(SETTLING_SECONDS)
            member, memory = (cluster.leader() + 1) % 3, cluster.memory_mib()
            cluster.do("kill", member=member)
            files = Path(cluster.state["data_dirs"][member]).rglob("*")
            disk = sum(file.stat().st_blocks for file in files) >> 11
            began = time.monotonic()
            cluster.do("restart", member=member)
            yield f"| {name} | {memory:,} | {disk:,} | {time.monotonic() - began:.1f} s |"
