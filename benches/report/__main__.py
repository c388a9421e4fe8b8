"""Measures Holdfast against etcd and others, and prints tables in Markdown.

    deploy/build-profiled && cargo build --release
    python3 benches/report --etcd /usr/bin/etcd --holdfast target/static/holdfast

The pages show the program that the packages contain. Only the table without-profile uses the other.

Needs Linux, protoc, 8 GiB of free memory, 12,000 open files, and an etcdctl beside etcd. The tables
about Redis, ZooKeeper and Go need those programs too.

Small differences between builds need many short rounds:

    python3 benches/report --etcd /usr/bin/etcd --skip-etcd --against before /tmp/holdfast-before \\
        --only case --case 'put --clients 1' --rounds 30 --seconds 1

This also prints a 95 % confidence interval of the median CPU ratio. It covers the noise between
rounds, but not that between two starts of a cluster. To see that, compare a build with itself.
The tables failover and rare-work also compare with the builds of --against.

`benches/report counts` shows still smaller ones, because it counts instructions instead of time.
`benches/report fleet --help` describes the benchmarks of many client processes. These commands
measure the rest:

    python clients/python/benches/cycles.py 1.5    locks a second of the Python library
    python clients/python/benches/once.py          `once` with no earlier ids, and with 100,000
    python tests/clients/measure_views.py          CPU time and lag of a large view
    .ci/ui benches/page.py                         what an open web page costs its member
    cargo run --release -p holdfast-client --example hand_over
        the hand-over of a lock and of a large semaphore
    cargo test --workspace --test e2e lock_failover:: -- --nocapture
        the next grant after the holder and the leader are killed
"""

import argparse
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import costs
import failover
import fleet
import floor
import go
import million
import network
import pages
import rare_work
import rates
import rivals
import secure
import steady
import thin
from members import ROOT, touch_memory


def parser_for(tables: Iterable[str]) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "benches/report", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    option = parser.add_argument
    option("--etcd", type=Path, required=True, help="the etcd to compare with")
    release = ROOT / "target/release/holdfast"
    option("--holdfast", type=Path, default=release, help="what to measure")
    option("--without-profile", type=Path, default=release, help="for the table of that name")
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
    option("--skip-etcd", action="store_true", help="compare rates only with other builds")
    option("--seconds", type=float, default=2, help="of a round (2); some cases take a multiple")
    option("--rounds", type=fleet.positive, default=5, help="of which the median counts (5)")
    option("--minutes", type=fleet.positive, default=10, help="of the table steady")
    option("--sessions", type=int, default=10_000, help="with 100 locks each")
    option("--holds", type=fleet.positive, default=200, help="of the table thin (200)")
    option("--ttl", type=int, default=10, help="of those sessions and holds, in seconds")
    option("--backups", type=Path, default="/dev/shm", help="a folder off the members' disk")
    option(
        "--case",
        action="append",
        help="arguments of `holdfast bench`, for the tables case and threads; repeatable",
    )
    option("--secure", action="store_true", help="run --case with TLS and logins")
    option("--only", nargs="+", choices=tables, help="these tables, instead of those of the pages")
    option("--write", action="store_true", help="also write the tables of --only to the pages")
    option("--page", type=Path, help="rewrite this page, instead of the two of the repository")
    return parser


def is_off_members_disk(folder: Path) -> bool:
    return folder.is_dir() and folder.stat().st_dev != os.stat(tempfile.gettempdir()).st_dev


def main() -> None:
    tables: dict[str, Callable[[], Iterable[str]]] = {
        "secure-fleet": lambda: secure.fleet(setup),
        "without-profile": lambda: secure.without_profile(setup, options.without_profile),
        "floor": lambda: floor.commits(setup),
        "sessions": lambda: rates.compare(setup, rates.LOCKS),
        "latency": lambda: rates.latency_by_rate(setup, plot),
        "steady": lambda: steady.minutes(setup, options.minutes),
        "ended": lambda: steady.ended(setup),
        "etcd-api": lambda: rates.compare(setup, rates.ETCD_API),
        "redis": lambda: rivals.redis(setup),
        "zookeeper": lambda: rivals.zookeeper(setup),
        "million": lambda: million.capacity(setup, options.sessions, options.ttl),
        "secure": lambda: million.secure_failovers(setup, options.sessions, options.ttl),
        "outliers": lambda: million.outliers(setup, locks, options.backups),
        "network": lambda: network.distances(setup),
        "failover": lambda: failover.pauses(setup),
        "thin": lambda: thin.holds(setup, options.holds, options.ttl),
        "idle": lambda: costs.idle(setup),
        "restart": lambda: costs.restart(setup, locks),
        "rare-work": lambda: rare_work.compare(setup, locks),
        "go": lambda: go.cycles(setup),
        "case": lambda: rates.compare(setup, [rates.single(it, it) for it in cases], start),
        "threads": lambda: (line for it in cases for line in costs.threads(setup, it, start)),
    }
    parser = parser_for(tables)
    options = parser.parse_args()
    cases = options.case or ["session-lock --clients 1024"]
    start: rates.Start = secure.started if options.secure else rates.started
    locks = options.sessions * million.LOCKS_EACH
    others = {title: Path(program) for title, program in options.against}
    others |= {"the package": options.package} if options.package else {}
    generator = options.generator or options.holdfast
    programs = (options.holdfast, generator, options.etcd, options.etcd.with_name("etcdctl"))
    for program in (*programs, *others.values()):
        if not os.access(program, os.X_OK):
            parser.error(f"{program} is not a program")
    setup = rates.Setup(
        *programs, others, options.spread, options.seconds, options.rounds, options.skip_etcd
    )
    targets = [options.page] if options.page else pages.PAGES
    places = {name for page in targets for name in pages.tables_on(page)}
    placed = [name for name in tables if name in places]
    names = options.only or (["case", "threads"] if options.case else placed)
    writes = options.write or not (options.only or options.case)
    plot = (targets[0].parent if writes else Path()) / "latency.svg"
    if writes and (missing := set(names) - places):
        parser.error(f"no page has a place for {', '.join(missing)}")
    if options.skip_etcd and (writes or not others):
        parser.error("--skip-etcd needs --against, and cannot write the pages")
    if "without-profile" in names and not os.access(options.without_profile, os.X_OK):
        parser.error(f"{options.without_profile} is not a program: run `cargo build --release`")
    if "rare-work" in names and not others:
        parser.error("the table rare-work needs --against")
    if "outliers" in names and not is_off_members_disk(options.backups):
        parser.error("--backups must be a folder on another file system than the members' TMPDIR")
    for name in names:
        began, lines = time.monotonic(), []
        touch_memory()
        for line in tables[name]():
            print(line, flush=True)
            lines.append(line)
        print(flush=True)
        print(f"{name} took {time.monotonic() - began:.0f} s", file=sys.stderr)
        if writes:
            for page in targets:
                pages.rewrite(page, name, "\n".join(lines))


# Ends the members too.
signal.signal(signal.SIGTERM, signal.default_int_handler)
if sys.argv[1:2] == ["fleet"]:
    sys.exit(fleet.main(sys.argv[2:]))
elif sys.argv[1:2] == ["counts"]:
    # Only this needs the package h2.
    import counts

    counts.main(sys.argv[2:])
else:
    main()
