"""Measures locks on Holdfast, etcd, ZooKeeper, NATS, PostgreSQL and Consul, three members each.

  lean        lean clients, as fast as they can
  libraries   the same with each system's usual library
  followers   lean clients at the two followers
  latency     lean clients at a fixed rate, in rounds that are twice as long
  secure      lean clients with TLS and authentication

Each client has its own connection. --write replaces the results of the chosen parts. A measurement
that fails is reported, and the exit code is then 1. As root, PostgreSQL runs as the user nobody,
who must be able to read BENCH_TOOLS.
"""

import argparse
import itertools
import re
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import pages
import servers
import tools
from contests import BUSY, LEAN, LIBRARIES, OURS, PARTS, Load, Part, Way
from members import started
from options import add_shared, binary, parser_of, positive
from paired import MEMBERS, P99, TIME, Figures, Rounds, figure, in_turn, median, ratios, with_spread
from sides import Servers, loop

STARTS = {
    "ZooKeeper": servers.zookeeper,
    "NATS": servers.nats,
    "PostgreSQL": servers.postgresql,
    "Consul": servers.consul,
}
OTHER_BUILD = "--against"
# A JVM is slow until it has compiled its code. So ZooKeeper runs so many rounds with 64 clients
# after its start, and so many before each load.
FIRST_JVM_ROUNDS, JVM_ROUNDS = 20, 3
# The rounds of each way under one load. A round that has failed is empty.
Results = dict[Way, Rounds]


class Systems(ExitStack):
    """The clusters of some parts. Each starts at its first use, and ends with the `with`."""

    def __init__(self, options: argparse.Namespace, *, is_secure: bool) -> None:
        super().__init__()
        self._options, self._is_secure = options, is_secure
        self._clusters: dict[str, Servers | None] = {}
        self.versions: dict[str, str] = {}

    def side(self, part: Part, load: Load, way: Way) -> Callable[[], Figures]:
        """Returns what measures one round."""
        if is_new := way.system not in self._clusters:
            try:
                self._clusters[way.system] = self._start(way.system)
            except Exception as error:
                print(f"{way.system} has not started: {error}", file=sys.stderr)
                self._clusters[way.system] = None
        if (cluster := self._clusters[way.system]) is None:
            return dict
        seconds = self._options.seconds
        if way.system == "ZooKeeper" and is_new:
            measure(part, BUSY, way, cluster, FIRST_JVM_ROUNDS * seconds)
        if way.system == "ZooKeeper" and way.awaits_release:
            measure(part, load, way, cluster, JVM_ROUNDS * seconds)
        return partial(measure, part, load, way, cluster, seconds * part.round_length)

    def _start(self, system: str) -> Servers:
        if system in STARTS:
            rival = self.enter_context(servers.Rival(is_secure=self._is_secure))
            STARTS[system](rival)
            self.versions[system] = rival.version
            return rival
        holdfast = self._options.against if system == OTHER_BUILD else self._options.holdfast
        server = tools.etcd() if system == "etcd" else holdfast
        self.versions[system] = tools.version(server)
        return self.enter_context(started(server, holdfast, is_secure=self._is_secure))


def measure(part: Part, load: Load, way: Way, cluster: Servers, seconds: float) -> Figures:
    names, rate = 0 if load.is_shared else load.clients, str(load.rate or "")
    side = loop(
        part.program, way.work, load.clients, names, via_follower=part.via_follower, RATE=rate
    )
    what = f"{load.title}{part.suffix}, {way.title}"
    try:
        with side(cluster, seconds) as measure_round:
            figures = measure_round()
    except Exception as error:
        print(f"{what} has failed: {error}", file=sys.stderr)
        return {}
    print(f"{what}: {cell(load, [figures])}", file=sys.stderr)
    return figures


def cell(load: Load, rounds: Rounds) -> str:
    took, cpu = median(rounds, TIME), median(rounds, MEMBERS)
    if took is None or cpu is None:
        return "failed"
    if load.rate:
        return f"{with_spread([it[P99] for it in rounds if it], figure)} ms"
    return f"{1000 * load.clients / took:,.0f} ({1000 * cpu:,.0f} µs)"


def best_rival(ours: Way, load: Load, results: Results) -> tuple[Way, list[float]]:
    """The fastest durable way that ours may be compared with, and its time divided by ours."""
    leads = {
        way: lead
        for way, rounds in results.items()
        if way.system not in (ours.system, OTHER_BUILD) and way.is_durable
        if way.awaits_release or not ours.awaits_release
        if (lead := ratios(rounds, results[ours], P99 if load.rate else TIME))
    }
    return min(leads.items(), key=lambda it: statistics.median(it[1]))


def lead_rows(part: Part, results: dict[Load, Results]) -> dict[str, list[str]]:
    def lead(ours: Way, load: Load) -> str:
        way, values = best_rival(ours, load, results[load])
        return f"{with_spread(values)} × {way.system}"  # noqa: RUF001

    rows = ([f"{load.title}{part.suffix}", *(lead(it, load) for it in OURS)] for load in results)
    return {cells[0]: cells for cells in rows}


def leads_table(rows: dict[str, list[str]]) -> str:
    order = (f"{load.title}{part.suffix}" for part in PARTS for load in part.loads)
    titles = ("lead over the best rival", "sessions", "etcd's Lock service")
    return pages.table(titles, (rows[it] for it in order if it in rows))


def write_leads(measured: dict[str, list[str]]) -> None:
    rows = pages.rows("leads") | measured
    pages.write("leads", leads_table(rows))
    lean, library = (rows.get(f"{BUSY.title}{it.suffix}") for it in (LEAN, LIBRARIES))
    if lean and library:
        leads = [f"{float(it.split()[0]):.1f}" for it in (*lean[1:], *library[1:])]
        pages.write(
            "headline",
            "With 64 lean clients, sessions reach {} times the lock rate of the fastest durable "
            "rival, and etcd's Lock service {} times.\n"
            "With each system's Go library, they reach {} and {} times.".format(*leads),
        )


def ways_of(part: Part, options: argparse.Namespace) -> list[Way]:
    other = [replace(it, title=f"{it.title}, {OTHER_BUILD}", system=OTHER_BUILD) for it in OURS]
    rivals = (it for it in part.rivals if re.search(options.systems, it.system, re.I))
    return [*OURS, *(other if options.against else ()), *rivals]


def run(part: Part, systems: Systems, options: argparse.Namespace) -> bool:
    """Prints the results, and writes them if asked. Returns whether all rounds have succeeded."""
    ways, results, began = ways_of(part, options), dict[Load, Results](), time.monotonic()
    for load in (it for it in part.loads if re.search(options.loads, it.title)):
        sides = [systems.side(part, load, it) for it in ways]
        results[load] = dict(zip(ways, in_turn(options.rounds, sides), strict=True))
    if not results:
        return True
    print(f"{part.name} has taken {time.monotonic() - began:.0f} s", file=sys.stderr)
    body = [[way.title, *(cell(load, it[way]) for load, it in results.items())] for way in ways]
    unit = "time until the grant" if part.loads[0].rate else "locks a second (CPU of the members)"
    names = dict.fromkeys(it.system for it in ways)
    text = (
        f"{pages.table((unit, *(f'{it.title}{part.suffix}' for it in results)), body)}\n\n"
        f"{', '.join(f'{it} {systems.versions.get(it)}' for it in names)} "
        f"ran on {tools.machine()},\n"
        f"in {options.rounds} rounds of {options.seconds * part.round_length:g} s."
    )
    print(f"\n{text}", flush=True)
    if any("failed" in cells for cells in body):
        print(f"The best rival is unknown, so {part.name} is not written.", file=sys.stderr)
        return False
    if any(it.is_durable and it in part.rivals for it in ways):
        print(f"\n{leads_table(lead_rows(part, results))}", flush=True)
    if options.write:
        pages.write(f"rivals-{part.name}", text)
        write_leads(lead_rows(part, results))
    return all(all(rounds) for it in results.values() for rounds in it.values())


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = parser_of("rivals", __doc__)
    option = parser.add_argument
    option("systems", nargs="?", default="", help="a regular expression for the rivals")
    names = [it.name for it in PARTS]
    option("--parts", nargs="+", choices=names, default=names, metavar="PART", help="(all)")
    option("--loads", default="", help="a regular expression for titles such as '64 clients'")
    add_shared(parser)
    option("--against", type=binary, help="also measure this build of Holdfast")
    option("--rounds", type=positive, default=5, help="(5)")
    option("--seconds", type=float, default=1, help="of a round (1)")
    options = parser.parse_args(arguments)
    loads = (load for it in PARTS if it.name in options.parts for load in it.loads)
    if not any(re.search(options.loads, it.title) for it in loads):
        parser.error(f"no load matches {options.loads}")
    if options.write and (options.systems or options.loads or options.against):
        parser.error("the manual has all rivals and loads, and one build: omit --write")
    return options


def main(arguments: Sequence[str]) -> int:
    options, has_succeeded = parse(arguments), True
    chosen = (it for it in PARTS if it.name in options.parts)
    for is_secure, parts in itertools.groupby(chosen, lambda it: it.is_secure):
        with Systems(options, is_secure=is_secure) as systems:
            for part in parts:
                has_succeeded &= run(part, systems, options)
    return int(not has_succeeded)
