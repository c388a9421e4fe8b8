"""A million locks: memory, the cost of another one, failover, and slow outliers."""

import math
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from members import Cluster, result_of, running, url
from rates import Setup, in_turn, median, started

LOCKS_EACH = 100
# A session holds at most 10,000 locks.
FEW_SESSIONS = 100
LOAD = "session-lock --clients 1024 --leader"
# The allocator returns unused memory within this time.
SETTLING_SECONDS = 40
# A failover is over when no session has attached for this long.
QUIET_SECONDS = 15
# The peak rate must include flushes of the state, which a short run can miss.
PEAK_SECONDS = 15
# Compacted records are removed only a little faster than they were written.
REMOVAL_SECONDS = 1800

# What the generator has reported, and when.
Lines = queue.SimpleQueue[tuple[float, str]]


@contextmanager
def holding(
    cluster: Cluster, sessions: int, locks: int, ttl_seconds: int = 30
) -> Iterator[tuple[subprocess.Popen[str], Lines]]:
    arguments = f"hold --clients {sessions} --key-space {locks} --others {sessions // 10}"
    command = cluster.bench_command(f"{arguments} --ttl {ttl_seconds}s --duration 86400")
    lines: Lines = queue.SimpleQueue()
    reading, writing = os.pipe()

    def read() -> None:
        with open(reading) as messages:
            for line in messages:
                print(line, end="", file=sys.stderr)
                lines.put((time.monotonic(), line))
        lines.put((time.monotonic(), ""))

    threading.Thread(target=read, daemon=True).start()
    with running(command, errors=writing) as generator:
        os.close(writing)
        if "sessions hold" not in lines.get()[1]:
            raise RuntimeError("the locks were not taken")
        yield generator, lines


def failover_seconds(cluster: Cluster, member: int, lines: Lines) -> float:
    """Kills a member. The result is infinite if the sessions do not all attach again."""
    killed_at, attached_at = time.monotonic(), math.inf
    cluster.kill(member)
    with suppress(queue.Empty):
        while True:
            at, line = lines.get(timeout=QUIET_SECONDS)
            if at > killed_at and "attached again" in line:
                attached_at = at
    return attached_at - killed_at


def capacity(setup: Setup, sessions: int, ttl_seconds: int) -> Iterator[str]:
    locks = sessions * LOCKS_EACH
    yield f"| {sessions:,} sessions hold {locks:,} locks, with a TTL of {ttl_seconds} s | |"
    yield "| --- | --: |"

    with (
        started(setup.holdfast, setup) as cluster,
        holding(cluster, sessions, locks, ttl_seconds) as (generator, lines),
    ):
        time.sleep(SETTLING_SECONDS)
        yield f"| memory of the largest member | {cluster.memory_mib():,} MiB |"
        for role in ("a follower", "the leader"):
            member = (cluster.leader() + (role == "a follower")) % 3
            seconds = failover_seconds(cluster, member, lines)
            yield f"| from killing {role} until all sessions are attached | {seconds:.2f} s |"
            cluster.spawn(member)
            cluster.wait_until_healthy()
        generator.send_signal(signal.SIGINT)
        result = result_of(generator, may_have_errors=True)
    yield f"| locks lost, or waiters without a grant | {result['errors']} |"
    yield (
        f"| {sessions // 10:,} sessions expire together, with a waiter each: "
        f"median grant; last | {result['p50_ms'] / 1000:.1f} s; {result['max_ms'] / 1000:.1f} s |"
    )


def growth(setup: Setup, full: Cluster, locks: int) -> Iterator[str]:
    """Few sessions hold the locks, or their renewals would hide the difference."""
    with started(setup.holdfast, setup) as small, holding(small, FEW_SESSIONS, locks // 10):
        runs = in_turn(replace(setup, rounds=3 * setup.rounds), [(full, LOAD), (small, LOAD)])
    more, fewer = (median(results, "cpu_seconds_per_1000") for results in runs)
    yield (
        f"Beside {locks:,} held locks, a lock and its release take {more / fewer:.2f} x "
        "the CPU time that they take beside a tenth of them."
    )
    yield ""


def outliers(setup: Setup, locks: int) -> Iterator[str]:
    def run(*command: object) -> None:
        subprocess.run([str(word) for word in command], check=True, stdout=subprocess.DEVNULL)

    def snapshot() -> None:
        file = cluster.folder / "snapshot"
        run(setup.etcdctl, "--endpoints", at_leader, "snapshot", "save", file)
        file.unlink()

    def listing() -> None:
        run(setup.holdfast, "locks", "ls", "--endpoints", at_leader, "--command-timeout=60s")

    def is_removed() -> bool:
        # Lets all members begin, and keeps the questions from being a load of their own.
        time.sleep(1)
        return not any(cluster.metric(it, "holdfast_removing_history") for it in range(3))

    def compaction() -> None:
        revision = cluster.call(0, "/v3/kv/range", {"key": "AA=="})["header"]["revision"]
        cluster.call(0, "/v3/kv/compaction", {"revision": revision})
        cluster.until("the history is removed", is_removed, REMOVAL_SECONDS)

    def learner() -> None:
        member = {"peerURLs": [url(cluster.peer_ports[3])], "isLearner": True}
        cluster.call(0, "/v3/cluster/member/add", member)
        cluster.spawn(3)
        read = {"key": "AA==", "serializable": True}
        wanted = int(cluster.call(0, "/v3/kv/range", read)["header"]["revision"])
        cluster.until(
            "the learner has caught up",
            lambda: int(cluster.call(3, "/v3/kv/range", read)["header"]["revision"]) >= wanted,
        )

    works: dict[str, Callable[[], None]] = {
        # About as long as the others, so that it meets as many stalls of the machine.
        "nothing": lambda: time.sleep(60),
        "a snapshot": snapshot,
        "a listing of all locks": listing,
        "a compaction": compaction,
        "a learner that catches up": learner,
    }
    with started(setup.holdfast, setup) as cluster, holding(cluster, FEW_SESSIONS, locks):
        yield from growth(setup, cluster, locks)
        at_leader = url(cluster.client_ports[cluster.leader()])
        peak = cluster.bench(f"{LOAD} {replace(setup, seconds=PEAK_SECONDS).timing}")
        rate = round(peak["ops_per_second"] / 2)
        title = f"{rate:,} locks a second beside {locks:,} held ones, and"
        yield f"| {title} | p50 ms | p99.9 | ratio | measured for |"
        yield "| --- | --: | --: | --: | --: |"
        tails = []
        for name, work in works.items():
            if work is learner:
                # It receives the locks, without the history of the earlier rows.
                compaction()
            load = cluster.bench_command(f"{LOAD} --rate {rate} --duration 86400 --timeout 120")
            with running(load) as generator:
                time.sleep(1.5)
                began = time.monotonic()
                work()
                took = time.monotonic() - began
                generator.send_signal(signal.SIGINT)
                result = result_of(generator)
            tails.append(result["p999_ms"])
            yield (
                f"| {name} | {result['p50_ms']:.1f} | {tails[-1]:.0f} "
                f"| {tails[-1] / tails[0]:.1f} x | {took:.0f} s |"
            )
