"""Measures locks on Holdfast, etcd, ZooKeeper, NATS, PostgreSQL and Consul, three members each.

Each client has its own connection to the leader. A measurement that fails is reported, and the exit
code is then 1. As root, PostgreSQL runs as the user nobody, who must be able to read BENCH_TOOLS.
"""

import argparse
import re
import statistics
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

import pages
import servers
import tools
from members import started
from options import add_shared, binary, parser_of, positive
from paired import MEMBERS, TIME, Figures, Rounds, in_turn, median, ratios, with_spread
from sides import bench, loop

# The clients of each case, and whether they wait for one name.
CASES = {"one client": (1, False), "64 clients": (64, False), "ten waiters": (10, True)}
STARTS = {
    "ZooKeeper": servers.zookeeper,
    "NATS": servers.nats,
    "PostgreSQL": servers.postgresql,
    "Consul": servers.consul,
}
OTHER_BUILD = "--against"
# A JVM is slow until it has compiled its code. This is its warm-up for each case, in rounds.
ZOOKEEPER_ROUNDS = {"64 clients": 20, "ten waiters": 5, "one client": 5}


@dataclass(frozen=True)
class Way:
    """One way to lock on one system."""

    title: str
    system: str
    work: str
    awaits_release: bool = True
    # Whether a grant is synced on a majority.
    is_durable: bool = True


SESSIONS = Way("Holdfast, sessions", "Holdfast", "session-lock", awaits_release=False)
SERVICE = Way("Holdfast, etcd's Lock service", "Holdfast", "lock")
RIVALS = [
    Way("ZooKeeper, release not awaited", "ZooKeeper", "zookeeper-ahead", awaits_release=False),
    Way("ZooKeeper", "ZooKeeper", "zookeeper"),
    Way("NATS, a sync for each write", "NATS", "nats"),
    Way("PostgreSQL, a lease in a row", "PostgreSQL", "row"),
    Way("etcd, Lock service", "etcd", "lock"),
    Way("Consul", "Consul", "consul"),
    Way("PostgreSQL, advisory lock (not durable)", "PostgreSQL", "advisory", is_durable=False),
]
# The rounds of each way in one case. A round that has failed is empty.
Results = dict[Way, Rounds]


def measure(way: Way, case: str, cluster: Any, seconds: float) -> Figures:
    clients, is_shared = CASES[case]
    if way.system in STARTS:
        side: Any = loop("go:rivals", way.work, clients, 0 if is_shared else clients)
    else:
        names = 1 if is_shared else clients
        side = bench(way.work, clients, f"--connections {clients} --names {names}")
    try:
        with side(cluster, seconds) as measure_round:
            figures: Figures = measure_round()
    except Exception as error:
        print(f"{way.title} has failed with {case}: {error}", file=sys.stderr)
        return {}
    print(f"{case}, {way.title}: {cell(case, [figures])}", file=sys.stderr)
    return figures


def cell(case: str, rounds: Rounds) -> str:
    took, cpu = median(rounds, TIME), median(rounds, MEMBERS)
    if took is None or cpu is None:
        return "failed"
    return f"{1000 * CASES[case][0] / took:,.0f} ({1000 * cpu:,.0f} µs)"


def best_rival(ours: Way, results: Results) -> tuple[Way, list[float]]:
    """The fastest durable way that our way may be compared with, and our rate divided by its."""
    leads = {
        way: lead
        for way in RIVALS
        if way.is_durable and (way.awaits_release or not ours.awaits_release)
        if (lead := ratios(results.get(way, []), results[ours], TIME))
    }
    return min(leads.items(), key=lambda it: statistics.median(it[1]))


def leads(results: dict[str, Results]) -> str:
    def lead(ours: Way, case: str) -> str:
        way, values = best_rival(ours, results[case])
        return f"{with_spread(values)} × {way.system}"  # noqa: RUF001

    body = [[it.title, *(lead(it, case) for case in CASES)] for it in (SESSIONS, SERVICE)]
    return pages.table(("rate against the best rival", *CASES), body)


def headline(results: Results) -> str:
    (first, sessions), (second, service) = (best_rival(it, results) for it in (SESSIONS, SERVICE))
    return (
        f"With 64 clients, the Rust library reaches {statistics.median(sessions):.1f} times the "
        f"lock rate of {first.system}, the fastest durable rival.\nThrough etcd's Lock service, "
        f"Holdfast reaches {statistics.median(service):.1f} times that of {second.system}."
    )


def start(system: str, stack: ExitStack, options: argparse.Namespace) -> tuple[object, str]:
    """Returns the cluster and its version."""
    if system in STARTS:
        rival = stack.enter_context(servers.Rival())
        STARTS[system](rival)
        if system == "ZooKeeper":
            for case, rounds in ZOOKEEPER_ROUNDS.items():
                measure(RIVALS[0], case, rival, rounds * options.seconds)
        return rival, rival.version
    holdfast = options.against if system == OTHER_BUILD else options.holdfast
    server = tools.etcd() if system == "etcd" else holdfast
    return stack.enter_context(started(server, holdfast)), tools.version(server)


def main(arguments: Sequence[str]) -> int:
    parser = parser_of("rivals", __doc__)
    option = parser.add_argument
    option("systems", nargs="?", default="", help="a regular expression for the rivals")
    add_shared(parser)
    option("--against", type=binary, help="also measure this build of Holdfast")
    option("--rounds", type=positive, default=5, help="(5)")
    option("--seconds", type=float, default=1, help="of a round (1)")
    options = parser.parse_args(arguments)
    if options.write and (options.systems or options.against):
        parser.error("the manual has all rivals, and one build: omit --write")
    ways = [
        SESSIONS,
        SERVICE,
        *(it for it in RIVALS if re.search(options.systems, it.system, re.I)),
    ]
    if options.against:
        ways[2:2] = [Way(f"{it.title}, {OTHER_BUILD}", OTHER_BUILD, it.work) for it in ways[:2]]
    clusters, versions, results = {}, [], dict[str, Results]()
    with ExitStack() as stack:
        for system in dict.fromkeys(it.system for it in ways):
            try:
                clusters[system], version = start(system, stack, options)
                versions.append(f"{system} {version}")
            except Exception as error:
                print(f"{system} has not started: {error}", file=sys.stderr)
        for case in CASES:
            sides: list[Callable[[], Figures]] = [
                partial(measure, it, case, clusters[it.system], options.seconds)
                if it.system in clusters
                else dict
                for it in ways
            ]
            results[case] = dict(zip(ways, in_turn(options.rounds, sides), strict=True))
    body = [[way.title, *(cell(case, results[case][way]) for case in CASES)] for way in ways]
    rates = (
        f"{pages.table(('locks a second (CPU of the members)', *CASES), body)}\n\n"
        f"{', '.join(versions)} ran on {tools.machine()},\n"
        f"in {options.rounds} rounds of {options.seconds:g} s."
    )
    print(rates)
    if any("failed" in cells for cells in body):
        print("\nThe best rival is unknown, so nothing is written.", file=sys.stderr)
        return 1
    if any(it in RIVALS for it in ways):
        print(f"\n{leads(results)}")
    if options.write:
        pages.write("rivals", rates)
        pages.write("leads", leads(results))
        pages.write("headline", headline(results["64 clients"]))
    return int(not all(all(rounds) for it in results.values() for rounds in it.values()))
