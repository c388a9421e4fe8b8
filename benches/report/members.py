"""Three members of Holdfast or etcd on loopback, and the generator that measures them."""

import errno
import itertools
import json
import random
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any

Result = dict[str, Any]
PATIENCE_SECONDS = 300
QUOTA = f"--quota-backend-bytes={8 << 30}"
# Below those that the kernel hands out: it could take a port while its member is not running.
PORTS = itertools.cycle(random.sample(range(25_000, 32_000), 7_000))
# Of each member's log, after a failure.
SHOWN_LINES = 30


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


def url(port: int) -> str:
    return f"http://127.0.0.1:{port}"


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


class Cluster(ExitStack):
    """Has ports for a fourth member. Its processes and files end with the `with` statement."""

    def __init__(self, program: Path, generator: Path) -> None:
        super().__init__()
        self.program, self.generator = program, generator
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="report-")))
        self.push(self.show_logs_of_failure)
        ports = free_ports(8)
        self.client_ports, self.peer_ports = ports[:4], ports[4:]
        # Where the others connect to each member.
        self.advertised_ports = self.peer_ports
        self.processes: dict[int, subprocess.Popen[str]] = {}
        self.endpoints = ",".join(url(port) for port in self.client_ports[:3])

    def show_logs_of_failure(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind and issubclass(kind, Exception):
            for log in sorted(self.folder.glob("*.log")):
                lines = log.read_text(errors="replace").splitlines()[-SHOWN_LINES:]
                print(f"--- {self.program}, {log.name}", *lines, sep="\n", file=sys.stderr)

    def until(
        self, what: str, holds: Callable[[], object], seconds: int = PATIENCE_SECONDS
    ) -> None:
        """Waits for a condition on members that may not answer yet."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            for member, process in self.processes.items():
                if process.poll() is not None:
                    raise RuntimeError(f"m{member} has ended with status {process.returncode}")
            with suppress(OSError):
                if holds():
                    return
            time.sleep(0.1)
        raise TimeoutError(f"not within {seconds} s: {what}")

    def start(self) -> None:
        for member in range(3):
            self.spawn(member)
        self.wait_until_healthy()

    def spawn(self, member: int) -> None:
        peers = [url(port) for port in self.advertised_ports[: max(3, member + 1)]]
        flags = {
            "name": f"m{member}",
            "data-dir": self.folder / f"m{member}",
            "listen-client-urls": url(self.client_ports[member]),
            "advertise-client-urls": url(self.client_ports[member]),
            "listen-peer-urls": url(self.peer_ports[member]),
            "initial-advertise-peer-urls": peers[member],
            "initial-cluster": ",".join(f"m{number}={peer}" for number, peer in enumerate(peers)),
            "initial-cluster-state": "new" if member < 3 else "existing",
        }
        command = [self.program, QUOTA, *(f"--{name}={value}" for name, value in flags.items())]
        log = self.enter_context((self.folder / f"m{member}.log").open("a"))
        self.processes[member] = self.enter_context(running(command, log, subprocess.STDOUT))

    def kill(self, member: int) -> None:
        process = self.processes.pop(member)
        process.kill()
        process.wait()

    def wait_until_healthy(self) -> None:
        self.until("all are healthy", lambda: all(self.get(it, "/health") for it in self.processes))

    def wait_for_sessions(self) -> None:
        """A new cluster has sessions once its version has risen."""

        def versions() -> list[float]:
            return [self.metric(it, "holdfast_cluster_version") for it in self.processes]

        self.until("the cluster has sessions", lambda: min(versions()) >= 2)

    def get(self, member: int, path: str, body: object = None) -> str:
        data = None if body is None else json.dumps(body).encode()
        address = url(self.client_ports[member]) + path
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(address, data, timeout=PATIENCE_SECONDS) as response:
            return str(response.read().decode())

    def call(self, member: int, path: str, body: object) -> Result:
        return dict(json.loads(self.get(member, path, body)))

    def metric(self, member: int, name: str) -> float:
        found = re.search(rf"^{name} (\S+)$", self.get(member, "/metrics"), re.MULTILINE)
        return float(found[1]) if found else 0.0

    def leader(self) -> int:
        return next(it for it in self.processes if self.metric(it, "etcd_server_is_leader"))

    def memory_mib(self) -> int:
        """The resident memory of the largest member."""
        files = (Path(f"/proc/{process.pid}/statm") for process in self.processes.values())
        return max(int(file.read_text().split()[1]) for file in files) * 4096 >> 20

    def bench_command(self, arguments: str) -> list[object]:
        pids = ",".join(str(process.pid) for process in self.processes.values())
        measured = [] if arguments.startswith("hold") else ["--pids", pids]
        target = ["--json", "--endpoints", self.endpoints]
        return [self.generator, "bench", *arguments.split(), *target, *measured]

    def bench(self, arguments: str) -> Result:
        with running(self.bench_command(arguments)) as process:
            return result_of(process)


def result_of(generator: subprocess.Popen[str], *, may_have_errors: bool = False) -> Result:
    """Waits for the result of `holdfast bench`. One with failed operations is no measurement."""
    output, errors = generator.communicate()
    if not output:
        raise RuntimeError(f"{generator.args!r} has failed: {output}{errors or ''}")
    result = dict(json.loads(output))
    if not may_have_errors and (result["errors"] or not result["operations"]):
        raise RuntimeError(f"{generator.args!r} had errors, or too little time: {output}")
    return result
