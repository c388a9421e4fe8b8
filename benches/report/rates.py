"""The rates and CPU times of Holdfast, etcd and other builds, and latencies at fixed rates."""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import paired
from members import QUOTA, Cluster
from paired import CPU, EVIDENCE_TITLES, RATE, Rounds, evidence, head, in_turn, ratios, row
from plot import Curve, draw

WARMUP_SECONDS = 0.3


@dataclass(frozen=True)
class Setup:
    holdfast: Path
    generator: Path
    etcd: Path
    etcdctl: Path
    # Further builds of Holdfast, by their titles.
    others: dict[str, Path]
    # Whether clients use all members, instead of the leader.
    is_spread: bool
    seconds: float
    rounds: int
    # Whether `compare` measures only builds of Holdfast.
    skips_etcd: bool

    @property
    def timing(self) -> str:
        warmup = max(WARMUP_SECONDS, self.seconds / 6)
        return f"--duration {self.seconds} --warmup {warmup:.2f} --timeout 120"


@dataclass(frozen=True)
class Case:
    """Arguments of `holdfast bench`. All rows are paired with the same rounds of etcd."""

    for_etcd: str
    # For Holdfast, by title.
    rows: dict[str, str]
    # Its rounds are so many times as long. etcd answers a thousand lock clients in slow waves, and
    # a low rate must outweigh the 10 ms in which the kernel reports CPU time.
    stretch: int = 1

    @property
    def fixed_rate(self) -> int | None:
        found = re.search(r"--rate[ =]+(\d+)", self.for_etcd)
        return int(found[1]) if found else None


def single(title: str, arguments: str) -> Case:
    return Case(arguments.removeprefix("session-"), {title: arguments})


WAITERS = "lock --clients 100 --connections 100 --names 1"
LOCKS = [
    single("one task", "session-lock --clients 1"),
    Case(
        "lock --clients 64",
        {
            "64 tasks, a name each": "session-lock --clients 64",
            "64 tasks, a session each": "session-lock --clients 64 --connections 64",
            "64 tasks, Lock service": "lock --clients 64",
        },
    ),
    Case(
        "lock --clients 1024",
        {
            "1,024 tasks, a name each": "session-lock --clients 1024",
            "1,024 tasks, a session each": "session-lock --clients 1024 --connections 1024",
        },
        stretch=2,
    ),
    Case(
        WAITERS,
        {
            "one lock, 100 waiters, a session each": f"session-{WAITERS}",
            "one lock, 100 waiters, Lock service": WAITERS,
        },
    ),
]
ETCD_API = [
    single("put, one client", "put --clients 1"),
    single("put, 64 clients", "put --clients 64"),
    single("put, 1,000 clients", "put --clients 1000"),
    single("linearizable range, 64 clients", "range --clients 64"),
    single("events to 1,000 watchers", "watch --clients 1000"),
    single("keep-alive of 1,000 leases", "keep-alive --clients 1000"),
]
Start = Callable[[Path, Setup], AbstractContextManager[Cluster]]


@contextmanager
def started(program: Path, setup: Setup, flags: Sequence[str] = (QUOTA,)) -> Iterator[Cluster]:
    with Cluster(setup.generator) as cluster:
        cluster.do("start", members=3, program=str(program), flags=flags)
        if program != setup.etcd:
            cluster.wait_for_version()
        yield cluster


def placed(setup: Setup, arguments: str) -> str:
    """If clients are spread, a lone one gets a follower."""
    if not setup.is_spread:
        return f"{arguments} --leader"
    return f"{arguments} --followers" if "--clients 1 " in f"{arguments} " else arguments


def titles(other: str) -> list[str]:
    return ["case", f"op/s, {other} / Holdfast", "ratio", "CPU µs", "ratio", *EVIDENCE_TITLES]


def cells(case: Case, theirs: Rounds, ours: Rounds, *, shows_theirs: bool = True) -> list[str]:
    sides = [theirs, ours] if shows_theirs else [ours]
    micros = [paired.median(it, CPU) * 1000 for it in sides]
    return [
        " / ".join(paired.reached(it, case.fixed_rate) for it in sides),
        "" if case.fixed_rate else paired.with_range(ratios(ours, theirs, RATE)),
        " / ".join(f"{it:,.{0 if it >= 100 else 1}f}" for it in micros),
        paired.with_range(ratios(ours, theirs, CPU)),
        *evidence(*sides),
    ]


def build_row(title: str, case: Case, theirs: Rounds, ours: Rounds) -> str:
    """Two builds differ little, so this adds how well the rounds determine the median."""
    interval = paired.median_interval(ratios(ours, theirs, CPU))
    certainty = "{:.3f} to {:.3f}".format(*interval) if interval else "too few rounds"
    latency = paired.with_range(ratios(ours, theirs, "p50_ms"))
    return row(title, *cells(case, theirs, ours), certainty, latency)


def measure(
    setup: Setup, case: Case, etcd: Cluster | None, builds: Sequence[Cluster]
) -> dict[tuple[Cluster, str], Rounds]:
    """Returns the rounds by cluster and arguments. A release without sessions omits those rows."""
    runs = [(etcd, case.for_etcd)] if etcd else []
    runs += [
        (build, arguments)
        for arguments in case.rows.values()
        for build in builds
        if not arguments.startswith("session-") or build.metric(0, "holdfast_cluster_version") >= 2
    ]
    timing = replace(setup, seconds=setup.seconds * case.stretch).timing
    sides = [partial(cluster.bench, f"{placed(setup, it)} {timing}") for cluster, it in runs]
    return dict(zip(runs, in_turn(setup.rounds, sides), strict=True))


def compare(setup: Setup, cases: Sequence[Case], start: Start = started) -> Iterator[str]:
    """Yields the table against etcd. Those against other builds are only printed."""
    with ExitStack() as stack:

        def warm(program: Path) -> Cluster:
            cluster = stack.enter_context(start(program, setup))
            cluster.bench("lock --duration 1 --warmup 0 --timeout 120")
            return cluster

        etcd = None if setup.skips_etcd else warm(setup.etcd)
        ours = warm(setup.holdfast)
        others = {name: warm(program) for name, program in setup.others.items()}
        tables = {it: [head(*titles(it), "CPU ratio, 95 % interval", "p50 ratio")] for it in others}
        if etcd:
            yield head(*titles("etcd"))
        for case in cases:
            results = measure(setup, case, etcd, [ours, *others.values()])
            for number, (title, arguments) in enumerate(case.rows.items()):
                rounds = results[ours, arguments]
                if etcd:
                    of_etcd = results[etcd, case.for_etcd]
                    yield row(title, *cells(case, of_etcd, rounds, shows_theirs=number == 0))
                for name, other in others.items():
                    if theirs := results.get((other, arguments)):
                        tables[name].append(build_row(title, case, theirs, rounds))
    for table in tables.values():
        print("", *table, sep="\n")


def latency_by_rate(setup: Setup, file: Path) -> Iterator[str]:
    curves, notes = [], []
    for name, program, case in [
        ("etcd", setup.etcd, "lock"),
        ("Holdfast", setup.holdfast, "session-lock"),
    ]:
        with started(program, setup) as cluster:
            arguments = f"{case} --clients 1024 --leader {setup.timing}"
            peak = cluster.bench(arguments)[RATE]
            rates = [round(peak * share) for share in (0.05, 0.2, 0.4, 0.55, 0.7, 0.85, 1)]
            results = [cluster.bench(f"{arguments} --rate {rate}") for rate in rates]
        for label, field in [("median", "p50_ms"), ("p99", "p99_ms")]:
            points = [(rate, result[field]) for rate, result in zip(rates, results, strict=True)]
            curves.append(Curve(name, label, points))
        (cores, _), (_, sync) = evidence(results[-1:]), evidence(results)
        notes.append(
            f"For {name}, the longest sync took up to {sync} ms, "
            f"and the generator {cores} cores at the highest rate."
        )
    file.write_text(draw(curves))
    yield f"![The latency of a lock against the rate of locks, for etcd and Holdfast]({file.name})"
    yield ""
    yield from notes
