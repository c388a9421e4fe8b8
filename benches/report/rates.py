"""The peak rates of Holdfast and etcd, in turn, and their latencies at fixed rates."""

import statistics
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from members import QUOTA, Cluster, Result
from plot import Curve, draw


@dataclass(frozen=True)
class Setup:
    holdfast: Path
    generator: Path
    etcd: Path
    etcdctl: Path
    # Further builds of Holdfast, by the titles of their columns.
    others: dict[str, Path]
    # Whether clients use all members, instead of the leader.
    is_spread: bool
    seconds: float
    rounds: int

    @property
    def timing(self) -> str:
        return f"--duration {self.seconds} --warmup {self.seconds / 10} --timeout 120"


@dataclass(frozen=True)
class Case:
    title: str
    arguments: str
    # What etcd runs instead of a case with sessions.
    for_etcd: str | None = None


def on_sessions(title: str, tasks: int, sessions: int, more: str = "") -> Case:
    """etcd gets a connection for each task only if the tasks wait for each other."""
    connections = f"--connections {sessions}"
    theirs = f"lock --clients {tasks} {more} {connections if more else ''}"
    return Case(title, f"session-lock --clients {tasks} {connections} {more}", theirs)


def by_hand(arguments: str) -> Case:
    theirs = arguments.removeprefix("session-")
    return Case(arguments, arguments, theirs if theirs != arguments else None)


SESSIONS = [
    on_sessions("one task", 1, 1),
    on_sessions("64 tasks, a name each", 64, 1),
    on_sessions("the same, a session each", 64, 64),
    on_sessions("1,024 tasks, a name each", 1024, 1),
    on_sessions("the same, a session each", 1024, 1024),
    on_sessions("one lock, 100 waiters, a session each", 100, 100, "--names 1"),
]
ETCD_API = [
    Case("put, one client", "put --clients 1"),
    Case("put, 64 clients", "put --clients 64"),
    Case("put, 1,000 clients", "put --clients 1000"),
    Case("linearizable range, 64 clients", "range --clients 64"),
    Case("events to 1,000 watchers", "watch --clients 1000"),
    Case("keep-alive of 1,000 leases", "keep-alive --clients 1000"),
    Case("lock, 64 clients, a name each", "lock --clients 64"),
    Case("one lock, 100 waiters", "lock --clients 100 --names 1"),
]


@contextmanager
def started(program: Path, setup: Setup, flags: Sequence[str] = (QUOTA,)) -> Iterator[Cluster]:
    with Cluster(setup.generator) as cluster:
        cluster.do("start", members=3, program=str(program), flags=flags)
        if program != setup.etcd:
            cluster.wait_for_version()
        yield cluster


def median(results: list[Result], field: str) -> float:
    return float(statistics.median(result[field] for result in results))


def in_turn(setup: Setup, runs: list[tuple[Cluster, str]]) -> list[list[Result]]:
    """The results of each run. The order changes from round to round."""
    results: list[list[Result]] = [[] for _ in runs]
    for turn in range(setup.rounds):
        for number in sorted(range(len(runs)), reverse=turn % 2 == 1):
            cluster, arguments = runs[number]
            results[number].append(cluster.bench(f"{arguments} {setup.timing}"))
    return results


def spread(arguments: str) -> str:
    """Each member gets a session instead of one for all. A lone client gets a follower."""
    if "--clients 1 " in f"{arguments} ":
        return f"{arguments} --followers"
    return f"{arguments} ".replace("--connections 1 ", "--connections 3 ")


def compare(setup: Setup, cases: list[Case]) -> Iterator[str]:
    with started(setup.etcd, setup) as etcd, started(setup.holdfast, setup) as ours:
        others = {name: ours.enter_context(started(it, setup)) for name, it in setup.others.items()}
        # A release without sessions would be measured with another protocol.
        least = 2 if any(case.for_etcd for case in cases) else 0
        others = {
            name: cluster
            for name, cluster in others.items()
            if cluster.metric(0, "holdfast_cluster_version") >= least
        }
        titles = "".join(f" against {name} |" for name in others)
        yield f"| case | op/s etcd | Holdfast | ratio | CPU |{titles}"
        yield "| --- |" + " --: |" * (4 + len(others))
        for case in cases:
            runs = [(etcd, case.for_etcd or case.arguments)]
            runs += [(cluster, case.arguments) for cluster in (ours, *others.values())]
            place = spread if setup.is_spread else "{} --leader".format
            results = in_turn(setup, [(cluster, place(arguments)) for cluster, arguments in runs])
            theirs, rate, *rest = (median(it, "ops_per_second") for it in results)
            cpu = [median(it, "cpu_seconds_per_1000") for it in results]
            yield (
                f"| {case.title} | {theirs:,.0f} | {rate:,.0f} | {rate / theirs:.1f} x "
                f"| {cpu[1] / cpu[0]:.2f} |" + "".join(f" {rate / it:.2f} x |" for it in rest)
            )


def latency_by_rate(setup: Setup, file: Path) -> Iterator[str]:
    curves = []
    for name, program, case in [
        ("etcd", setup.etcd, "lock"),
        ("Holdfast", setup.holdfast, "session-lock"),
    ]:
        with started(program, setup) as cluster:
            arguments = f"{case} --clients 1024 --leader {setup.timing}"
            peak = cluster.bench(arguments)["ops_per_second"]
            rates = [round(peak * share) for share in (0.05, 0.2, 0.4, 0.55, 0.7, 0.85, 1)]
            results = [cluster.bench(f"{arguments} --rate {rate}") for rate in rates]
        for label, field in [("median", "p50_ms"), ("p99", "p99_ms")]:
            points = [(rate, result[field]) for rate, result in zip(rates, results, strict=True)]
            curves.append(Curve(name, label, points))
    file.write_text(draw(curves))
    yield f"![The latency of a lock against the rate of locks, for etcd and Holdfast]({file.name})"
