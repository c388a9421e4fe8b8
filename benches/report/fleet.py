"""Measures a fleet: many clients, each with its own session, on a cluster from `holdfast init`.

Each client holds one lock, and takes a further one once a minute. The exit code is 1 if a client
has lost its lock or never got it, and otherwise 3 if a result is in doubt. Several commands
can run side by side. `ulimit -Hn` and the range of ephemeral ports must each exceed two thirds of
the sessions by 1,000. The case `proxies` needs nginx, HAProxy and Python's `h2`.

One crowd serves all faults. The limit of processor time is lifted while it starts, and while
clients take lost locks again. Before a fault, the sessions get up to --settle seconds to spread
out, and then up to 66 of them again to open their spare connections.

The columns:

  lost               the losses that the libraries reported, up to the recovery of the cluster
  open files before  of all members; twice the number of sessions shows that all have a spare
  sessions before    of each member; L marks the leader, - the one that was out, ? a silent one
  largest share      the sessions of the fullest member at the end, divided by the average
  further locks      how many were granted, the slowest of them, and the attempts that failed
  members, syncs     processor time and syncs of the log, during the fault or after the restarts
  largest member     the highest resident memory of a running member since its start
  their delay        the longest time by which a timer of a generator was late
  evidence           shows that the fault struck

A result is in doubt if that delay exceeded a tenth of the TTL, the member had less than half of
its share, or no further lock was granted.

With --etcd, the cluster has TLS only for its clients, and no logins. etcd's client also reports
a loss later than ours, a whole TTL after the last answer.

A case is a set of options, which the command line overrides:
"""

import argparse
import itertools
import resource
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import go
import proxies
from crowd import KINDS, PREFIX, Crowd
from members import ROOT, Cluster, touch_memory
from trial import COLUMNS, FAULTS, USAGE_COLUMNS, Line, Trial
from usage import CpuLimit, allow_connections

CASES = {
    "small": "--cores 0.1 --sessions 1500 --runs 3",
    "medium": "--cores 0.1 --sessions 5000 --ttl 30 --runs 3",
    "large": "--sessions 15000 --ttl 30 --memory-gib 6",
    "start": "--together --seconds 30",
    "idle": "--faults none --interval 0 --seconds 30 --settle 0",
    "balance": "--faults restart --seconds 120 --settle 0",
    "proxies": f"--sessions 100 --clients {' '.join(KINDS)} --proxies {' '.join(proxies.KINDS)} "
    "--faults freeze-follower freeze-leader --settle 0",
}
# A fault lasts so much longer than the TTL, so that no holder outlasts it without moving.
BEYOND_TTL_SECONDS = 5
FAILED, IN_DOUBT = 1, 3


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    cases = "".join(f"\n  {name:9}{options}" for name, options in CASES.items())
    parser = argparse.ArgumentParser(
        "benches/report fleet",
        usage="%(prog)s CASE [OPTION...]",
        description=f"{__doc__}{cases}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    option = parser.add_argument
    option("case", choices=CASES)
    option("--holdfast", type=Path, default=ROOT / "target/release/holdfast", help="the program")
    option("--etcd", type=Path, help="measure this etcd instead, with its own client")
    option("--flag", action="append", default=[], help="for the members, as in --flag=--NAME=VALUE")
    option("--cores", type=float, default=0, help="of each member; a limit needs root")
    option("--memory-gib", type=positive, help="of each member, as `ulimit -d`")
    option("--clients", nargs="+", choices=KINDS, default=["go"], help="the kinds of clients")
    option(
        "--sessions",
        nargs="+",
        type=positive,
        default=[1000],
        help="of each kind (1000); the crowd grows to each number until one fails",
    )
    option("--ttl", type=positive, default=10, help="in seconds (10)")
    option("--interval", type=int, default=60, help="seconds between further locks (60), or 0")
    option("--proxies", nargs="+", choices=proxies.KINDS, default=[""], help="a cluster for each")
    option("--together", action="store_true", help="measure a start of all clients at once")
    option("--faults", nargs="+", choices=FAULTS, default=FAULTS, help="in this order (all)")
    option("--runs", type=positive, default=1, help="of each fault, or of the start")
    option("--seconds", type=positive, help=f"of each fault (the TTL plus {BEYOND_TTL_SECONDS})")
    option("--settle", type=int, default=120, help="most seconds for sessions to spread out (120)")
    preset = CASES[parser.parse_args(arguments[:1]).case].split()
    options = parser.parse_args([arguments[0], *preset, *arguments[1:]])
    options.seconds = options.seconds or options.ttl + BEYOND_TTL_SECONDS
    if options.etcd:
        options.clients = ["etcd"]
        # Its clients do not spread out again.
        options.settle = 0
        if not go.has_etcd_client():
            parser.error("no Go client of etcd: install golang-etcd-server-dev, or set ETCD_GOPATH")
        if any(options.proxies):
            parser.error("the settings of the proxies are not for etcd")
    return options


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def start_members(cluster: Cluster, options: argparse.Namespace, proxy: str) -> None:
    if options.memory_gib:
        # The members inherit it.
        limit = options.memory_gib << 30
        resource.prlimit(cluster.harness.pid, resource.RLIMIT_DATA, (limit, limit))
    settings = {"members": 3, "program": str(options.etcd or options.holdfast)}
    settings["flags"] = options.flag
    if options.etcd:
        # Its client logs in for each stream, so with passwords this would measure only bcrypt.
        cluster.do("start", **settings, tls=True)
        return
    if proxy in proxies.PLAIN:
        cluster.do("start", **settings, auth=True)
        login = f"app:{cluster.state['password']}"
        add = [options.holdfast, "user", "add", login, "--prefix", PREFIX]
        subprocess.run(add, env=cluster.client_variables(), stdout=subprocess.DEVNULL, check=True)
        cluster.state["user"] = "app"
    else:
        cluster.do("start", **settings, init=[PREFIX])
    cluster.wait_for_version()


@contextmanager
def prepared(options: argparse.Namespace, proxy: str) -> Iterator[Trial]:
    """A new cluster, and generators without clients."""
    with Cluster(options.holdfast) as cluster, Crowd(options.ttl, options.interval) as crowd:
        start_members(cluster, options, proxy)
        clients = max(options.sessions) * len(options.clients)
        endpoints = proxies.start(cluster, proxy, clients) if proxy else cluster.endpoints
        crowd.spawn(cluster, endpoints, options.clients, max(options.sessions))
        with CpuLimit(cluster, options.cores) as limit:
            try:
                yield Trial(cluster, crowd, limit)
            except (Exception, KeyboardInterrupt):
                losses = crowd.take_tally().lost_by_kind.total()
                print(f"{losses:,} locks were lost after the last line", file=sys.stderr)
                raise


def starts(options: argparse.Namespace, proxy: str, sizes: list[int]) -> Iterator[Line]:
    print_head("sessions", "hold", "after, s", "failed", *USAGE_COLUMNS)
    for size, _ in itertools.product(sizes, range(options.runs)):
        with prepared(options, proxy) as trial:
            line = trial.start_together(size, options.seconds)
        line.cells.insert(0, f"{size:,}")
        yield line


def faults(options: argparse.Namespace, proxy: str, sizes: list[int]) -> Iterator[Line]:
    repeated = [it for it in options.faults if it != "none"] or options.faults
    with prepared(options, proxy) as trial:
        for size in sizes:
            began = time.monotonic()
            trial.limit.lift()
            trial.crowd.grow_gradually(size)
            set_up = trial.crowd.take_tally()
            has_failed = bool(set_up.lost_by_kind)
            print(
                f"\n{size:,} clients hold after {time.monotonic() - began:.0f} s without a limit "
                f"of CPU. They have lost {set_up.lost_by_kind.total():,} locks meanwhile."
            )
            yield Line(tally=set_up, has_failed=has_failed)
            print_head("fault", *COLUMNS)
            for fault in [*options.faults, *repeated * (options.runs - 1)]:
                line = trial.run(fault, options.seconds, options.settle)
                line.cells.insert(0, fault)
                has_failed |= line.has_failed
                yield line
            if has_failed:
                return


def print_head(*titles: str) -> None:
    print(f"\n| {' | '.join(titles)} | doubts |\n|{' --: |' * len(titles)} --- |", flush=True)


def main(arguments: Sequence[str]) -> int:
    options = parse(arguments)
    sizes = sorted(it * len(options.clients) for it in options.sessions)
    # A member has up to half of the sessions, and spares. At its start, each client asks all.
    allow_connections(sizes[-1] if options.together else sizes[-1] * 2 // 3)
    touch_memory()
    try:
        return report(options, sizes)
    except TimeoutError as error:
        print(f"the fleet has failed: {error}", file=sys.stderr)
        return FAILED


def report(options: argparse.Namespace, sizes: list[int]) -> int:
    """Prints all tables, and returns the exit code."""
    lines = []
    for proxy in options.proxies:
        print(
            f"\n{options.etcd or options.holdfast} with {' '.join(options.flag) or 'default flags'}"
            f" and {options.cores or 'all'} cores; clients: {', '.join(options.clients)}; "
            f"TTL: {options.ttl} s; proxy: {proxy or 'none'}"
        )
        for line in (starts if options.together else faults)(options, proxy, sizes):
            lines.append(line)
            if line.cells:
                print(f"| {' | '.join(line.cells)} | {'; '.join(line.doubts)} |", flush=True)
            for what, text in line.tally.examples.items():
                print(f"{what}: {text}", file=sys.stderr)
    if any(it.has_failed for it in lines):
        return FAILED
    return IN_DOUBT if any(it.doubts for it in lines) else 0
