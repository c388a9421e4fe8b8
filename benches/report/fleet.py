"""Measures a fleet: many clients, each with its own session, on a cluster from `holdfast init`.

Each client holds one lock, and takes a further one once a minute. The exit code is 1 if a goal was
missed, as when a client has lost its lock or never got it, and otherwise 3 if a result is in doubt.
Several commands can run side by side. `ulimit -Hn` and the range of ephemeral ports must each
exceed the sessions by 1,000, and in the case `no-quorum` nine times the sessions. The case
`proxies` needs nginx and HAProxy.

One crowd serves all faults, which follow each other without time to settle. The limit of processor
time is lifted while it starts, and while clients take lost locks again. The faults:

  kill-ROLE, freeze-ROLE  The leader, or the follower with more sessions, is out for --seconds.
  restart                 The members restart in turn. The crowd is then watched for --seconds.
  crashes                 The follower with more sessions is killed three times. The same follows.
  settle                  Waits until all members have run for a minute. Then none may have more
                          than 40 % of the sessions. Chance alone exceeds that in a small crowd.
  standstill              All members are frozen for 8 s. The crowd is then watched too.
  no-quorum               The same with two members down for 15 s. A client may open 8 connections.
  slow-answers            All that members send to clients is 6 s late, for --seconds.
  outage                  Two members are down until all locks are lost. Then 99 % of the clients
                          must hold again within two minutes. No fault may follow.

The columns:

  lost               the losses that the libraries reported, up to the recovery of the cluster
  sessions before    of each member; L marks the leader, - the one that was out, ? a silent one
  further locks      how many were granted, the slowest of them, and the attempts that failed
  members, syncs     processor time and syncs of the log, while a member is out or after the fault
  largest member     the highest resident memory of a running member since its start
  their delay        the longest time by which a timer of a generator was late
  evidence           shows that the fault struck, and has the figures of its own goal

A result is in doubt if that delay exceeded a tenth of the TTL, a follower had less than half of
its share, or no further lock was granted.

A case is one or several sets of options, which the command line overrides:
"""

import argparse
import resource
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

import pages
import proxies
from crowd import KINDS, PREFIX, Crowd
from members import Cluster, touch_memory
from options import add_shared, parser_of, positive
from relay import FILES_PER_CLIENT, Relay
from trial import COLUMNS, FAULTS, MEMBER_FAULTS, Line, Trial
from usage import CpuLimit, allow_connections
from waiters import LoneWaiters

ALL_KINDS = f"--clients {' '.join(KINDS)}"
CASES = {
    "defaults": ["--sessions 5000 7500"],
    "proxies": [
        f"--sessions 100 {ALL_KINDS} --proxies nginx-tls haproxy-tls "
        "--faults freeze-follower freeze-leader"
    ],
    "stalls": [
        f"--sessions 25 {ALL_KINDS} --faults standstill",
        f"--sessions 25 {ALL_KINDS} --faults slow-answers --ttl 60",
    ],
    "no-quorum": ["--sessions 1200 --ttl 60 --faults no-quorum"],
    "outage": ["--sessions 7500 --faults outage"],
    "short-ttl": [f"--sessions 25 {ALL_KINDS} --ttl 10 --interval 5 --lone-waiters"],
    "spread": [
        "--sessions 1200 --faults restart settle crashes settle",
        "--sessions 1800 --interval 0 --cores 0.05 --unlimited restart "
        "--faults restart settle freeze-follower",
    ],
    "idle": ["--faults none --interval 0"],
}
RELAYED_FAULTS = {"slow-answers", "no-quorum"}
PAGE_COLUMNS = ("case", "cores of a member", "faults", "locks lost")
FAILED, IN_DOUBT = 1, 3


def parse(arguments: Sequence[str]) -> list[argparse.Namespace]:
    """Returns the options of each part of the case."""
    cases = "".join(f"\n  {name:11}{it}" for name, parts in CASES.items() for it in parts)
    parser = parser_of("fleet", f"{__doc__}{cases}")
    option = parser.add_argument
    option("case", choices=CASES)
    add_shared(parser)
    option("--flag", action="append", default=[], help="for the members, as in --flag=--NAME=VALUE")
    option("--cores", type=float, default=0, help="of each member; a limit needs root")
    option("--unlimited", nargs="+", choices=FAULTS, default=[], help="faults without that limit")
    option("--memory-gib", type=positive, help="of each member, as `ulimit -d`")
    option("--clients", nargs="+", choices=KINDS, default=["go"], help="the kinds of clients")
    option(
        "--sessions",
        nargs="+",
        type=positive,
        default=[1000],
        help="of each kind (1000); the crowd grows to each number until one fails",
    )
    option("--ttl", type=positive, default=0, help="in seconds; by default the clients choose none")
    option("--interval", type=int, default=60, help="seconds between further locks (60), or 0")
    option("--proxies", nargs="+", choices=proxies.KINDS, default=[""], help="a cluster for each")
    option("--faults", nargs="+", choices=FAULTS, default=list(MEMBER_FAULTS), help="in this order")
    option("--runs", type=positive, default=1, help="of each fault")
    option("--seconds", type=positive, help="of each fault (the TTL, which no holder outlasts)")
    option("--lone-waiters", action="store_true", help="time a grant after each member's fault")
    presets = CASES[parser.parse_args(arguments).case]
    parts = [parser.parse_args([arguments[0], *it.split(), *arguments[1:]]) for it in presets]
    for options in parts:
        if problem := contradiction(options):
            parser.error(problem)
    return parts


def contradiction(options: argparse.Namespace) -> str | None:
    needs_members = options.lone_waiters or RELAYED_FAULTS & set(options.faults)
    if any(options.proxies) and needs_members:
        return "lone waiters, slow-answers and no-quorum do not work behind a proxy"
    if "outage" in (options.faults * options.runs * len(options.sessions))[:-1]:
        return "no fault may follow an outage"
    if options.write and options.flag:
        return "the manual has only default flags: omit --write"
    return None


def start_members(cluster: Cluster, options: argparse.Namespace, proxy: str) -> None:
    if options.memory_gib:
        # The members inherit it.
        limit = options.memory_gib << 30
        resource.prlimit(cluster.harness.pid, resource.RLIMIT_DATA, (limit, limit))
    settings = {"members": 3, "program": str(options.holdfast)}
    settings["flags"] = options.flag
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
    most = max(options.sessions)
    with Cluster(options.holdfast) as cluster, ExitStack() as stack:
        start_members(cluster, options, proxy)
        crowd = Crowd(cluster, options.ttl, options.interval)
        trial = Trial(cluster, crowd, stack.enter_context(CpuLimit(cluster, options.cores)))
        if proxy:
            url = proxies.start(cluster, proxy, most * len(options.clients))
            crowd.next_endpoints = lambda: url
        if RELAYED_FAULTS & set(options.faults):
            allow_connections(FILES_PER_CLIENT * most * len(options.clients))
            trial.relay = stack.enter_context(Relay(cluster.endpoints.split(",")))
            crowd.next_endpoints = trial.relay.add_client
        if options.lone_waiters:
            trial.waiters = stack.enter_context(LoneWaiters(cluster, options.clients, options.ttl))
        stack.enter_context(crowd).spawn(options.clients, most)
        try:
            yield trial
        except (Exception, KeyboardInterrupt):
            losses = crowd.take_tally().lost_by_kind.total()
            print(f"{losses:,} locks were lost after the last line", file=sys.stderr)
            raise


def grow(trial: Trial, size: int) -> int:
    """Returns the TTL of the clients. Their losses count for the next fault."""
    began = time.monotonic()
    trial.limit.lift()
    trial.crowd.grow_gradually(size)
    took, ttl = time.monotonic() - began, trial.crowd.granted_ttl_seconds()
    losses = trial.crowd.forget_all_but_losses()
    print(
        f"\n{size:,} clients hold with a TTL of {ttl} s, after {took:.0f} s without a limit of "
        f"CPU. They have lost {losses:,} locks meanwhile, which the first line includes."
    )
    print_head("fault", *COLUMNS)
    return ttl


def faults(options: argparse.Namespace, proxy: str, sizes: list[int]) -> Iterator[Line]:
    repeated = [it for it in options.faults if it != "none"] or options.faults
    names = [*options.faults, *repeated * (options.runs - 1)]
    with prepared(options, proxy) as trial:
        for size in sizes:
            ttl, lines = grow(trial, size), []
            for fault in names:
                if fault in options.unlimited:
                    trial.limit.lift()
                trial.limit.cores = 0 if fault in options.unlimited else options.cores
                lines.append(shown(fault, trial.run(fault, options.seconds or ttl, ttl)))
            if options.write:
                title = f"`{options.case}`: {size:,} sessions, TTL {ttl} s"
                write(title + f", behind {proxy}" * bool(proxy), options.cores, names, lines)
            yield from lines
            if any(it.has_failed for it in lines):
                return


def write(title: str, cores: float, names: Sequence[str], lines: Sequence[Line]) -> None:
    """Adds a row to the manual's table, or replaces the one with this title."""
    faults = ", ".join(names).replace(", ".join(MEMBER_FAULTS), "the five")
    lost = f"{sum(it.tally.lost_by_kind.total() for it in lines):,}"
    notes = {doubt for it in lines for doubt in it.doubts}
    notes |= {it.course.evidence for it in lines if it.course.has_missed}
    cells = [title, f"{cores:.2f}" if cores else "all", faults, "; ".join([lost, *sorted(notes)])]
    rows = pages.rows("fleets") | {title: cells}
    pages.write("fleets", pages.table(PAGE_COLUMNS, sorted(rows.values()), numbers=False))


def print_head(*titles: str) -> None:
    print(f"\n{pages.table([*titles, 'doubts'], [])}", flush=True)


def shown(title: str, line: Line) -> Line:
    print(pages.row([title, *line.cells, "; ".join(line.doubts)]), flush=True)
    for what, text in line.tally.examples.items():
        print(f"{what}: {text}", file=sys.stderr)
    return line


def exit_code(lines: Sequence[Line]) -> int:
    if any(it.has_failed for it in lines):
        return FAILED
    return IN_DOUBT if any(it.doubts for it in lines) else 0


def main(arguments: Sequence[str]) -> int:
    parts, lines = parse(arguments), list[Line]()
    touch_memory()
    for options in parts:
        sizes = sorted(it * len(options.clients) for it in options.sessions)
        # One member can have all sessions.
        allow_connections(sizes[-1])
        for proxy in options.proxies:
            print(
                f"\n{options.holdfast} with "
                f"{' '.join(options.flag) or 'default flags'} and {options.cores or 'all'} cores; "
                f"clients: {', '.join(options.clients)}; proxy: {proxy or 'none'}"
            )
            lines += faults(options, proxy, sizes)
    return exit_code(lines)
