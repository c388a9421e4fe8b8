"""Measures Holdfast against etcd, and rewrites the tables of docs/reference/performance.md.

    cargo build --release && python3 benches/report --etcd /usr/bin/etcd

Needs Linux, 8 GiB of free memory, 12,000 open files, and an etcdctl beside etcd. The table about
ZooKeeper also needs Debian's package zookeeper.
"""

import argparse
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import million
import network
import rates

ROOT = Path(__file__).resolve().parents[2]
# More than the members take in any table.
TOUCHED_BYTES = 6 << 30


def zookeeper(setup: rates.Setup) -> list[str]:
    variables = os.environ | {"HOLDFAST_BIN": str(setup.holdfast)}
    script = ROOT / "benches/zookeeper.sh"
    return subprocess.check_output([script], env=variables, text=True).splitlines()


def main() -> None:
    tables: dict[str, Callable[[], Iterable[str]]] = {
        "sessions": lambda: rates.compare(setup, rates.SESSIONS),
        "latency": lambda: rates.latency_by_rate(setup, options.page.with_name("latency.svg")),
        "etcd-api": lambda: rates.compare(setup, rates.ETCD_API),
        "zookeeper": lambda: zookeeper(setup),
        "million": lambda: million.capacity(setup, options.sessions, options.ttl),
        "outliers": lambda: million.outliers(setup, options.sessions * million.LOCKS_EACH),
        "network": lambda: network.distances(setup),
    }
    parser = argparse.ArgumentParser(
        "benches/report", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--etcd", type=Path, required=True, help="the etcd to compare with")
    release = ROOT / "target/release/holdfast"
    parser.add_argument("--holdfast", type=Path, default=release, help="the program to measure")
    parser.add_argument("--generator", type=Path, help="another program for `holdfast bench`")
    parser.add_argument("--package", type=Path, help="the program of deploy/build-profiled")
    parser.add_argument("--seconds", type=float, default=1.5, help="of each measurement")
    parser.add_argument("--rounds", type=int, default=3, help="of which the median counts")
    parser.add_argument("--sessions", type=int, default=10_000, help="with 100 locks each")
    parser.add_argument("--ttl", type=int, default=10, help="of those sessions, in seconds")
    parser.add_argument("--only", nargs="+", choices=tables, default=tables, help="these tables")
    parser.add_argument("--page", type=Path, default=ROOT / "docs/reference/performance.md")
    options = parser.parse_args()
    etcdctl = options.etcd.with_name("etcdctl")
    generator = options.generator or options.holdfast
    programs = (options.holdfast, generator, options.etcd, etcdctl, options.package)
    for program in programs:
        if program and not os.access(program, os.X_OK):
            parser.error(f"{program} is not a program")
    setup = rates.Setup(*programs, options.seconds, options.rounds)
    # Ends the members too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for name in options.only:
        # A virtual machine is slow at the first use of memory, which would count for one side only.
        bytearray(b".") * TOUCHED_BYTES
        lines = []
        for line in tables[name]():
            print(line, flush=True)
            lines.append(line)
        before, after = f"<!-- {name} -->\n", "<!-- end -->"
        start, _, rest = options.page.read_text().partition(before)
        if after not in rest:
            sys.exit(f"{options.page} has no place for the table: {before}{after}")
        options.page.write_text(
            start + before + "\n".join(lines) + "\n" + rest[rest.index(after) :]
        )


main()
