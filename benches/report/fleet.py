"""Measures a fleet: many clients, each with its own session, on a cluster from `holdfast init`.

Each client holds one lock, and takes a further one once a minute. The exit code is 1 if a goal was
missed, as when a client has lost its lock or never got it, and otherwise 3 if a result is in doubt.
Several commands can run side by side. `ulimit -Hn` and the range of ephemeral ports must each
exceed the sessions by 1,000, and in the case `no-quorum` nine times the sessions. The case
`proxies` needs nginx and HAProxy, and Python's clients need `h2`. For Go and Python, CLIENTS_FOLDER
can name the clients/ of another release.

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

With --etcd, the cluster has TLS only for its clients, and no logins. etcd's client also reports
a loss later than ours, a whole TTL after the last answer.

A case is one or several sets of options, which the command line overrides:
"""

import argparse
import itertools
import resource
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import go
import proxies
from crowd import KINDS, PREFIX, Crowd
from members import ROOT, Cluster, touch_memory
from relay import FILES_PER_CLIENT, Relay
from trial import COLUMNS, FAULTS, MEMBER_FAULTS, USAGE_COLUMNS, Line, Trial
from usage import CpuLimit, allow_connections
from waiters import LoneWaiters

ALL_KINDS = f"--clients {' '.join(KINDS)}"
CASES = {
    "defaults": ["--sessions 5000 --runs 2"],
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
    "costs": ["--interval 0 --faults none freeze-follower settle freeze-leader"],
    "start": ["--together --seconds 30"],
    "idle": ["--faults none --interval 0"],
}
RELAYED_FAULTS = {"slow-answers", "no-quorum"}
FAILED, IN_DOUBT = 1, 3


def parse(arguments: Sequence[str]) -> list[argparse.Namespace]:
    """Returns the options of each part of the case."""
    cases = "".join(f"\n  {name:11}{it}" for name, parts in CASES.items() for it in parts)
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
    option("--together", action="store_true", help="measure a start of all clients at once")
    option("--faults", nargs="+", choices=FAULTS, default=list(MEMBER_FAULTS), help="in this order")
    option("--runs", type=positive, default=1, help="of each fault, or of the start")
    option("--seconds", type=positive, help="of each fault (the TTL, which no holder outlasts)")
    option("--lone-waiters", action="store_true", help="time a grant after each member's fault")
    presets = CASES[parser.parse_args(arguments[:1]).case]
    parts = [parser.parse_args([arguments[0], *it.split(), *arguments[1:]]) for it in presets]
    for options in parts:
        if problem := contradiction(options):
            parser.error(problem)
        if options.etcd:
            options.clients = ["etcd"]
    return parts


def contradiction(options: argparse.Namespace) -> str | None:
    needs_members = options.lone_waiters or RELAYED_FAULTS & set(options.faults)
    if any(options.proxies) and needs_members:
        return "lone waiters, slow-answers and no-quorum do not work behind a proxy"
    if "outage" in (options.faults * options.runs * len(options.sessions))[:-1]:
        return "no fault may follow an outage"
    if options.together and not options.seconds:
        return "--together needs --seconds"
    if options.etcd and (not options.ttl or any(options.proxies) or options.lone_waiters):
        return "etcd needs --ttl, and works without proxies and lone waiters only"
    if options.etcd and not go.has_etcd_client():
        return "no Go client of etcd: install golang-etcd-server-dev, or set ETCD_GOPATH"
    return None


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
            took, ttl = time.monotonic() - began, trial.crowd.granted_ttl_seconds()
            print(
                f"\n{size:,} clients hold with a TTL of {ttl} s, after {took:.0f} s without a "
                f"limit of CPU. They have lost {set_up.lost_by_kind.total():,} locks meanwhile."
            )
            yield Line(tally=set_up, has_failed=has_failed)
            print_head("fault", *COLUMNS)
            for fault in [*options.faults, *repeated * (options.runs - 1)]:
                if fault in options.unlimited:
                    trial.limit.lift()
                trial.limit.cores = 0 if fault in options.unlimited else options.cores
                line = trial.run(fault, options.seconds or ttl, ttl)
                line.cells.insert(0, fault)
                has_failed |= line.has_failed
                yield line
            if has_failed:
                return


def print_head(*titles: str) -> None:
    print(f"\n| {' | '.join(titles)} | doubts |\n|{' --: |' * len(titles)} --- |", flush=True)


def main(arguments: Sequence[str]) -> int:
    parts = parse(arguments)
    touch_memory()
    try:
        codes = [report(options) for options in parts]
    except TimeoutError as error:
        print(f"the fleet has failed: {error}", file=sys.stderr)
        return FAILED
    return FAILED if FAILED in codes else max(codes)


def report(options: argparse.Namespace) -> int:
    """Prints all tables, and returns the exit code."""
    sizes = sorted(it * len(options.clients) for it in options.sessions)
    # One member can have all sessions.
    allow_connections(sizes[-1])
    lines = []
    for proxy in options.proxies:
        print(
            f"\n{options.etcd or options.holdfast} with {' '.join(options.flag) or 'default flags'}"
            f" and {options.cores or 'all'} cores; clients: {', '.join(options.clients)}; "
            f"proxy: {proxy or 'none'}"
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
