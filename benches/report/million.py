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
from pathlib import Path
from tempfile import TemporaryDirectory

from members import QUOTA, SETTLING_SECONDS, Cluster, result_of, running, until
from paired import CORES, EVIDENCE_TITLES, SATURATED, evidence, head, row
from rates import Setup, started
from usage import cpu_seconds

LOCKS_EACH = 100
# A session holds at most 10,000 locks.
FEW_SESSIONS = 100
LOAD = "session-lock --clients 1024 --leader"
# A failover is over when no session has attached for this long.
QUIET_SECONDS = 15
LOGIN_SECONDS = 15
SECURE_RUNS = 5
# The time limit for opening all sessions and taking their locks.
TAKING_SECONDS = 900
# The search for the rate that takes half of the processors begins here, and has this many steps.
FIRST_RATE = 4000
SEARCH_STEPS = 5
# Compacted records are removed only a little faster than they were written.
REMOVAL_SECONDS = 1800

# What the generator has reported, and when.
Lines = queue.SimpleQueue[tuple[float, str]]


def wait_until_held(lines: Lines) -> None:
    deadline = time.monotonic() + TAKING_SECONDS
    with suppress(queue.Empty):
        while line := lines.get(timeout=max(0, deadline - time.monotonic()))[1]:
            if "sessions hold" in line:
                return
        raise RuntimeError("the generator has ended without taking the locks")
    raise TimeoutError(f"the locks were not taken within {TAKING_SECONDS} s: use fewer --sessions")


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
        wait_until_held(lines)
        yield generator, lines


def failover(cluster: Cluster, member: int, generator_pid: int, lines: Lines) -> list[str]:
    """Kills a member. Returns cells for the time until all sessions are attached, and its evidence.

    The time is infinite if they do not all attach again.
    """
    syncs, used = cluster.syncs(), cpu_seconds(generator_pid)
    killed_at, seconds, cores = time.monotonic(), math.inf, math.nan
    cluster.do("kill", member=member)
    with suppress(queue.Empty):
        while True:
            at, line = lines.get(timeout=QUIET_SECONDS)
            if at > killed_at and "attached again" in line:
                seconds = at - killed_at
                cores = (cpu_seconds(generator_pid) - used) / (time.monotonic() - killed_at)
    mark = " †" if cores >= SATURATED else ""
    return [f"{seconds:.2f} s", f"{cores:.2f}{mark}", f"{cluster.longest_sync_ms(syncs):,.0f}"]


def capacity(setup: Setup, sessions: int, ttl_seconds: int) -> Iterator[str]:
    locks = sessions * LOCKS_EACH
    title = f"{sessions:,} sessions hold {locks:,} locks, with a TTL of {ttl_seconds} s"
    yield head(title, "result", *EVIDENCE_TITLES)

    with (
        started(setup.holdfast, setup) as cluster,
        holding(cluster, sessions, locks, ttl_seconds) as (generator, lines),
    ):
        time.sleep(SETTLING_SECONDS)
        yield f"| memory of the largest member | {cluster.memory_mib():,} MiB | | |"
        for role in ("a follower", "the leader"):
            member = (cluster.leader() + (role == "a follower")) % 3
            cells = failover(cluster, member, generator.pid, lines)
            yield row(f"from killing {role} until all sessions are attached", *cells)
            cluster.do("spawn", member=member)
            cluster.wait_until_healthy()
        syncs = cluster.syncs()
        generator.send_signal(signal.SIGINT)
        result = result_of(generator, may_have_errors=True)
        sync_ms = cluster.longest_sync_ms(syncs)
    yield f"| locks lost, or waiters without a grant | {result['errors']} | | |"
    yield row(
        f"{sessions // 10:,} sessions expire together, with a waiter each: median grant; last",
        f"{result['p50_ms'] / 1000:.1f} s; {result['max_ms'] / 1000:.1f} s",
        "",
        f"{sync_ms:,.0f}",
    )


def secure_failovers(setup: Setup, sessions: int, ttl_seconds: int) -> Iterator[str]:
    flags = [QUOTA, f"--auth-token-ttl={LOGIN_SECONDS}"]
    program, locks = str(setup.holdfast), sessions * LOCKS_EACH
    lost = "locks lost, or waiters without a grant"
    yield head("run", "all are attached after", *EVIDENCE_TITLES, lost)
    for run in range(1, SECURE_RUNS + 1):
        with Cluster(setup.generator) as cluster:
            cluster.do("start", members=3, program=program, flags=flags, tls=True, auth=True)
            cluster.wait_for_version()
            with holding(cluster, sessions, locks, ttl_seconds) as (generator, lines):
                time.sleep(LOGIN_SECONDS + 1)
                leader = cluster.leader()
                cells = failover(cluster, leader, generator.pid, lines)
                cluster.do("spawn", member=leader)
                cluster.wait_until_healthy()
                generator.send_signal(signal.SIGINT)
                errors = result_of(generator, may_have_errors=True)["errors"]
        yield row(str(run), *cells, f"{errors:,}")


def share_at(setup: Setup, cluster: Cluster, rate: int) -> float:
    """The part of the processors that members and generator take at this rate."""
    result = cluster.bench(f"{LOAD} --rate {rate} {setup.timing}")
    return float(result["server_cores"] + result["generator_cores"]) / CORES


def half_load(setup: Setup, cluster: Cluster) -> tuple[int, float]:
    """The rate at which members and generator take about half of the processors, and that share."""
    rate, factor, shares = FIRST_RATE, 4.0, {}
    for _ in range(SEARCH_STEPS):
        shares[rate] = share_at(setup, cluster, rate)
        rate, factor = round(rate * factor if shares[rate] < 0.5 else rate / factor), factor**0.5
    return min(shares.items(), key=lambda it: abs(it[1] - 0.5))


def outliers(setup: Setup, locks: int, backups: Path) -> Iterator[str]:
    """Each task runs once, and the tail of one run does not repeat, so there are no ratios."""

    def run(*command: object) -> None:
        subprocess.run([str(word) for word in command], check=True, stdout=subprocess.DEVNULL)

    def snapshot() -> None:
        with TemporaryDirectory(dir=backups) as folder:
            run(setup.etcdctl, "--endpoints", at_leader, "snapshot", "save", f"{folder}/snapshot")

    def listing() -> None:
        run(setup.holdfast, "locks", "ls", "--endpoints", at_leader, "--command-timeout=60s")

    def is_removed() -> bool:
        # Lets all members begin, and keeps the questions from being a load of their own.
        time.sleep(1)
        return not any(cluster.metric(it, "holdfast_removing_history") for it in range(3))

    def compaction() -> None:
        cluster.call(0, "/v3/kv/compaction", {"revision": cluster.revision()})
        until("the history is removed", is_removed, REMOVAL_SECONDS)

    def learner() -> None:
        cluster.do("add")
        member = {"peerURLs": cluster.state["peer_urls"][3:], "isLearner": True}
        cluster.call(0, "/v3/cluster/member/add", member)
        cluster.do("spawn", member=3)
        wanted = cluster.revision()
        until("the learner has caught up", lambda: cluster.revision(3) >= wanted)

    works: dict[str, Callable[[], None]] = {
        # About as long as the others, so that it meets as many stalls of the machine.
        "nothing": lambda: time.sleep(30),
        "a snapshot": snapshot,
        "a listing of all locks": listing,
        "a compaction": compaction,
        "a learner that catches up": learner,
    }
    with started(setup.holdfast, setup) as cluster, holding(cluster, FEW_SESSIONS, locks):
        at_leader = cluster.state["endpoints"][cluster.leader()]
        rate, share = half_load(setup, cluster)
        yield f"The largest member takes {cluster.memory_mib():,} MiB."
        with started(setup.holdfast, setup) as empty:
            share_if_empty = share_at(setup, empty, rate)
        yield (
            f"The fixed rate takes {share * 100:.0f} % of the processors, "
            f"and {share_if_empty * 100:.0f} % in an empty store."
        )
        yield ""
        # This leaves history for the compaction.
        cluster.bench(f"{LOAD} --total {locks} --warmup 0 --timeout 120")
        title = f"{rate:,} locks a second beside {locks:,} held ones, and"
        yield head(title, "p50 ms", "p99.9", "measured for", *EVIDENCE_TITLES)
        for name, work in works.items():
            load = cluster.bench_command(f"{LOAD} --rate {rate} --duration 86400 --timeout 120")
            syncs = cluster.syncs()
            with running(load) as generator:
                time.sleep(1.5)
                began = time.monotonic()
                work()
                took = time.monotonic() - began
                generator.send_signal(signal.SIGINT)
                result = cluster.with_evidence(result_of(generator), syncs)
            times = f"{result['p50_ms']:.1f}", f"{result['p999_ms']:.0f}", f"{took:.0f} s"
            yield row(name, *times, *evidence([result]))
