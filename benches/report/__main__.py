"""Measures Holdfast against etcd and others, and prints tables in Markdown.

    cargo build --release && python3 benches/report --etcd /usr/bin/etcd

Needs Linux, protoc, 8 GiB of free memory, 12,000 open files, and an etcdctl beside etcd. The tables
about Redis, ZooKeeper and Go need those programs too.

`benches/report fleet --help` describes the benchmarks of many client processes.
"""

import argparse
import os
import re
import signal
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import costs
import failover
import fleet
import go
import million
import network
import rates
import rivals
import steady
from members import ROOT

PAGE = ROOT / "docs/reference/performance.md"
# More than the members take in any table.
TOUCHED_BYTES = 6 << 30


def parser_for(tables: Iterable[str]) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "benches/report", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    option = parser.add_argument
    option("--etcd", type=Path, required=True, help="the etcd to compare with")
    option(
        "--holdfast", type=Path, default=ROOT / "target/release/holdfast", help="what to measure"
    )
    option("--generator", type=Path, help="another program for `holdfast bench`")
    option("--package", type=Path, help="also compare with the program of deploy/build-profiled")
    option(
        "--against",
        nargs=2,
        action="append",
        default=[],
        metavar=("TITLE", "PROGRAM"),
        help="also compare with this build of Holdfast",
    )
    option("--spread", action="store_true", help="put clients on all members, not on the leader")
    option("--seconds", type=float, default=5, help="of each measurement")
    option("--rounds", type=int, default=3, help="of which the median counts")
    option("--minutes", type=int, default=10, help="of the table steady")
    option("--sessions", type=int, default=10_000, help="with 100 locks each")
    option("--ttl", type=int, default=10, help="of those sessions, in seconds")
    option("--case", help="arguments of `holdfast bench`, for the tables case and threads")
    option("--only", nargs="+", choices=tables, help="these tables, instead of those of the page")
    option("--page", type=Path, default=PAGE, help="the page whose tables are rewritten")
    return parser


def main() -> None:
    tables: dict[str, Callable[[], Iterable[str]]] = {
        "sessions": lambda: rates.compare(setup, rates.SESSIONS),
        "latency": lambda: rates.latency_by_rate(setup, options.page.with_name("latency.svg")),
        "steady": lambda: steady.minutes(setup, options.minutes),
        "ended": lambda: steady.ended(setup),
        "etcd-api": lambda: rates.compare(setup, rates.ETCD_API),
        "redis": lambda: rivals.redis(setup),
        "zookeeper": lambda: rivals.zookeeper(setup),
        "million": lambda: million.capacity(setup, options.sessions, options.ttl),
        "secure": lambda: million.secure_failovers(setup, options.sessions, options.ttl),
        "outliers": lambda: million.outliers(setup, options.sessions * million.LOCKS_EACH),
        "network": lambda: network.distances(setup),
        "failover": lambda: failover.pauses(setup),
        "idle": lambda: costs.idle(setup),
        "restart": lambda: costs.restart(setup, options.sessions * million.LOCKS_EACH),
        "go": lambda: go.cycles(setup),
        "case": lambda: rates.compare(setup, [rates.by_hand(case)]),
        "threads": lambda: costs.threads(setup, f"{case} --leader"),
    }
    parser = parser_for(tables)
    options = parser.parse_args()
    case = options.case or "session-lock --clients 1024"
    others = {title: Path(program) for title, program in options.against}
    others |= {"the package": options.package} if options.package else {}
    generator = options.generator or options.holdfast
    programs = (options.holdfast, generator, options.etcd, options.etcd.with_name("etcdctl"))
    for program in (*programs, *others.values()):
        if not os.access(program, os.X_OK):
            parser.error(f"{program} is not a program")
    setup = rates.Setup(*programs, others, options.spread, options.seconds, options.rounds)
    on_page = [it for it in re.findall("<!-- (.*) -->", options.page.read_text()) if it in tables]
    for name in options.only or (["case", "threads"] if options.case else on_page):
        # A virtual machine is slow at the first use of memory, which would count for one side only.
        bytearray(b".") * TOUCHED_BYTES
        lines = []
        for line in tables[name]():
            print(line, flush=True)
            lines.append(line)
        print()
        if name in on_page:
            start, mark, rest = options.page.read_text().partition(f"<!-- {name} -->\n")
            lines.append(rest[rest.index("<!-- end -->") :])
            options.page.write_text(start + mark + "\n".join(lines))


# Ends the members too.
signal.signal(signal.SIGTERM, signal.default_int_handler)
if sys.argv[1:2] == ["fleet"]:
    sys.exit(fleet.main(sys.argv[2:]))
main()
