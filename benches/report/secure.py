"""Holdfast and etcd with TLS for clients and between members, and a restricted user."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from members import QUOTA, Cluster, free_ports, running
from paired import EVIDENCE_TITLES, head, row
from rates import Case, Setup, cells, compare, measure

PREFIX = "bench/"
# Logins precede the measurement. At the default cost they could take a minute in each round.
FLAGS = (QUOTA, "--bcrypt-cost=4")
PASSWORD = "bench-password"


def on_sessions(title: str, count: int, more: str = "", stretch: int = 2) -> Case:
    arguments = f"lock --clients {count} --connections {count} {more}"
    return Case(arguments, {title: f"session-{arguments}"}, stretch)


CASES = [
    on_sessions("64 sessions, 100 locks a second", 64, "--rate 100"),
    on_sessions("64 sessions, 1,000 locks a second", 64, "--rate 1000"),
    on_sessions("1,024 sessions at full speed", 1024, stretch=3),
]


def start_etcd(cluster: Cluster, setup: Setup) -> None:
    """The harness has no TLS between etcd's members, so this starts them and fills in the state."""
    folder = Path(cluster.enter_context(TemporaryDirectory(prefix="holdfast-bench-")))
    names, init = ["m1", "m2", "m3"], folder / "init"
    # Only the certificates are used, which name no port.
    places = [f"{name}=127.0.0.1:{2379 + 2 * number}" for number, name in enumerate(names)]
    subprocess.check_output([str(setup.generator), "init", *places, f"--out={init}"])
    urls = [f"https://127.0.0.1:{port}" for port in free_ports(6)]
    endpoints, peers = urls[:3], urls[3:]
    cluster.state = {"endpoints": endpoints, "ca": str(init / "ca.crt"), "pids": [], "logs": []}
    cluster.trust.load_verify_locations(cluster.state["ca"])
    for name, endpoint, peer in zip(names, endpoints, peers, strict=True):
        settings = {
            "name": name,
            "data-dir": folder / name,
            "listen-client-urls": endpoint,
            "advertise-client-urls": endpoint,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": ",".join(map("{}={}".format, names, peers)),
            "cert-file": init / name / "server.pem",
            "key-file": init / name / "server.pem",
            "peer-cert-file": init / name / "peer.pem",
            "peer-key-file": init / name / "peer.pem",
            "peer-trusted-ca-file": init / name / "peer-ca.crt",
            "peer-client-cert-auth": "true",
        }
        command = [setup.etcd, *FLAGS, *(f"--{flag}={it}" for flag, it in settings.items())]
        with (folder / f"{name}.log").open("w") as log:
            member = cluster.enter_context(running(command, log, subprocess.STDOUT))
        cluster.state["pids"].append(member.pid)
        cluster.state["logs"].append(log.name)
    # This must run before the folder is removed.
    cluster.push(cluster.show_logs_of_failure)
    cluster.wait_until_healthy()


def restrict_etcd(cluster: Cluster, setup: Setup) -> None:
    def etcdctl(arguments: str) -> None:
        subprocess.check_output([setup.etcdctl, *arguments.split()], env=cluster.client_variables())

    for user in ("root", "app"):
        etcdctl(f"user add {user}:{PASSWORD}")
        etcdctl(f"role add {user}")
        etcdctl(f"user grant-role {user} {user}")
    etcdctl(f"role grant-permission app --prefix readwrite {PREFIX}")
    etcdctl("auth enable")
    cluster.state |= {"user": "app", "password": PASSWORD}


@contextmanager
def started(program: Path, setup: Setup) -> Iterator[Cluster]:
    with Cluster(setup.generator) as cluster:
        if program == setup.etcd:
            start_etcd(cluster, setup)
            restrict_etcd(cluster, setup)
        else:
            cluster.do("start", members=3, program=str(program), flags=FLAGS, init=[PREFIX])
            cluster.wait_for_version()
        yield cluster


def fleet(setup: Setup) -> Iterator[str]:
    return compare(replace(setup, is_spread=True), CASES, started)


def without_profile(setup: Setup, program: Path) -> Iterator[str]:
    """The last case, for the program that `cargo install` makes."""
    case = CASES[-1]
    ((title, arguments),) = case.rows.items()
    with started(setup.holdfast, setup) as packaged, started(program, setup) as installed:
        results = measure(replace(setup, is_spread=True), case, None, [packaged, installed])
    rates = "op/s, the packages / `cargo install`"
    yield head("case", rates, "ratio", "CPU µs", "ratio", *EVIDENCE_TITLES)
    yield row(title, *cells(case, results[packaged, arguments], results[installed, arguments]))
