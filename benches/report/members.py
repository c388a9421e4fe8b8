"""Three members of Holdfast or etcd, which the test harness runs."""

import errno
import itertools
import json
import os
import random
import re
import socket
import ssl
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from http import HTTPStatus
from pathlib import Path
from typing import IO, Any
from urllib.error import HTTPError

import tools

Result = dict[str, Any]
PATIENCE_SECONDS = 300
QUOTA = f"--quota-backend-bytes={8 << 30}"
# For other servers than members. These are below the ports that the kernel hands out.
PORTS = itertools.cycle(random.sample(range(25_000, 32_000), 7_000))
# Of each member's log, after a failure.
SHOWN_LINES = 30
# More than the members take in any table.
TOUCHED_BYTES = 4 << 30


def touch_memory() -> None:
    """A virtual machine is slow at the first use of memory, which would count for one side only."""
    bytearray(b".") * TOUCHED_BYTES


def is_free(port: int) -> bool:
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        return False
    return True


def free_ports(count: int) -> list[int]:
    return list(itertools.islice(filter(is_free, PORTS), count))


@contextmanager
def running(
    command: Sequence[object], output: IO[str] | int = subprocess.PIPE, errors: int | None = None
) -> Iterator[subprocess.Popen[str]]:
    words = [str(word) for word in command]
    with subprocess.Popen(words, stdout=output, stderr=errors, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def until(
    what: str, holds: Callable[[], object], seconds: int = PATIENCE_SECONDS, pause: float = 0.1
) -> None:
    """Waits for a condition on servers that may not answer yet."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(OSError):
            if holds():
                return
        time.sleep(pause)
    raise TimeoutError(f"not within {seconds} s: {what}")


def process_seconds(pid: int) -> float:
    """The CPU time of all threads, from the kernel's clock of that process, which has no ticks."""
    return time.clock_gettime(~pid << 3 | 2)


def peak_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024


def plain_variables() -> dict[str, str]:
    """A whole environment, in which nothing leads a client to another cluster."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("ETCD", "HOLDFAST", "CONSUL", "PG"))
        and not name.lower().endswith("_proxy")
    }


class Cluster(ExitStack):
    """Its processes and files end with the `with` statement."""

    def __init__(self, holdfast: Path) -> None:
        super().__init__()
        # The binary for commands, also if the members are etcd.
        self.holdfast = holdfast
        # The authorities of all clusters have the same name, so they cannot share this.
        self.trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.trust)
        )
        # The latest reply of the harness.
        self.state: Result = {}
        self.harness = self.enter_context(
            subprocess.Popen(
                tools.command("harness"), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
        )
        self.push(self.show_logs_of_failure)

    def do(self, request: str, **fields: object) -> None:
        assert self.harness.stdout
        print(json.dumps({"do": request, **fields}), file=self.harness.stdin, flush=True)
        reply = json.loads(self.harness.stdout.readline() or '{"error": "the harness has ended"}')
        if "error" in reply:
            raise RuntimeError(f"{request}: {reply['error']}")
        self.state = reply
        if request == "start" and "ca" in reply:
            self.trust.load_verify_locations(reply["ca"])

    @property
    def endpoints(self) -> str:
        return ",".join(self.state["endpoints"][:3])

    @property
    def pids(self) -> dict[int, int]:
        return {member: pid for member, pid in enumerate(self.state["pids"]) if pid}

    @property
    def folder(self) -> Path:
        return Path(self.state["logs"][0]).parent

    def client_variables(self) -> dict[str, str]:
        variables = plain_variables()
        for name, field in [("CACERT", "ca"), ("USER", "user"), ("PASSWORD", "password")]:
            if field in self.state:
                variables[f"ETCDCTL_{name}"] = self.state[field]
        return variables | {"ETCDCTL_ENDPOINTS": self.endpoints}

    def show_logs_of_failure(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind and issubclass(kind, Exception):
            for log in filter(Path.exists, map(Path, self.state.get("logs", []))):
                lines = log.read_text(errors="replace").splitlines()[-SHOWN_LINES:]
                print(f"--- {log.name}", *lines, sep="\n", file=sys.stderr)

    def wait_for_version(self) -> None:
        """The version of a new Holdfast cluster rises once, to the highest that it supports."""
        name = "holdfast_cluster_version"
        until("the version has risen", lambda: all(self.metric(it, name) for it in self.pids))

    def get(
        self, member: int, path: str, body: object = None, seconds: float = PATIENCE_SECONDS
    ) -> str:
        data = None if body is None else json.dumps(body).encode()
        address = self.state["endpoints"][member] + path
        with self.opener.open(address, data, timeout=seconds) as response:
            return str(response.read().decode())

    def call(self, member: int, path: str, body: object) -> Result:
        return dict(json.loads(self.get(member, path, body)))

    def metric(self, member: int, name: str) -> float:
        found = re.search(rf"^{name} (\S+)$", self.get(member, "/metrics"), re.MULTILINE)
        return float(found[1]) if found else 0.0

    def leader(self) -> int:
        for member in self.pids:
            if self.metric(member, "etcd_server_is_leader"):
                return member
        raise ConnectionError("the members have no leader")

    def revision(self, member: int) -> int:
        read = {"key": "AA==", "serializable": True}
        return int(self.call(member, "/v3/kv/range", read)["header"]["revision"])

    def revoke_leases(self) -> None:
        """Those of a client that was killed would expire during a later measurement."""
        for lease in self.call(0, "/v3/lease/leases", {}).get("leases", []):
            try:
                self.call(0, "/v3/lease/revoke", lease)
            except HTTPError as error:
                if error.code != HTTPStatus.NOT_FOUND:
                    raise

    def follower(self) -> int:
        return (self.leader() + 1) % 3

    def variables(self, *, via_follower: bool = False) -> dict[str, str]:
        """For a client of the leader, or of both followers."""
        leader, endpoints = self.leader(), self.state["endpoints"][:3]
        chosen = (it for member, it in enumerate(endpoints) if (member != leader) == via_follower)
        return self.client_variables() | {"ETCDCTL_ENDPOINTS": ",".join(chosen)}

    def cpu_seconds(self) -> float:
        return sum(map(process_seconds, self.pids.values()))

    def commits(self) -> float:
        """The syncs of the leader's log."""
        return self.metric(self.leader(), "etcd_disk_wal_fsync_duration_seconds_count")


@contextmanager
def started(server: Path, holdfast: Path, *, is_secure: bool = False) -> Iterator[Cluster]:
    """Three members of `server`, which is etcd or `holdfast`.

    A secure cluster has TLS for its clients, and a user that may use only the prefix `w/`.
    """
    with Cluster(holdfast) as cluster:
        settings = {"program": str(server), "flags": [QUOTA], "tls": is_secure, "auth": is_secure}
        cluster.do("start", members=3, **settings)
        if server == holdfast:
            cluster.wait_for_version()
        if is_secure:
            for line in (
                f"user add app:{cluster.state['password']}",
                "role add app",
                "role grant-permission app --prefix readwrite w/",
                "user grant-role app app",
            ):
                command = [str(tools.etcd("etcdctl")), *line.split()]
                subprocess.run(command, env=cluster.variables(), check=True, capture_output=True)
            cluster.state["user"] = "app"
        yield cluster
