"""Three members of Holdfast or etcd, which the test harness runs, and the load generator."""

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
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import IO, Any

Result = dict[str, Any]
# Syncs of the log, by process and by the upper bound of their duration in ms.
Syncs = Counter[tuple[int, float]]
ROOT = Path(__file__).resolve().parents[2]
PATIENCE_SECONDS = 300
QUOTA = f"--quota-backend-bytes={8 << 30}"
# For other servers than members. These are below the ports that the kernel hands out.
PORTS = itertools.cycle(random.sample(range(25_000, 32_000), 7_000))
# Of each member's log, after a failure.
SHOWN_LINES = 30
# The allocator returns unused memory within this time.
SETTLING_SECONDS = 40
# More than the members take in any table.
TOUCHED_BYTES = 6 << 30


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


def until(what: str, holds: Callable[[], object], seconds: int = PATIENCE_SECONDS) -> None:
    """Waits for a condition on servers that may not answer yet."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(OSError):
            if holds():
                return
        time.sleep(0.1)
    raise TimeoutError(f"not within {seconds} s: {what}")


@cache
def built(selection: str) -> str:
    """Builds the program that these arguments of cargo select, and returns its path."""
    build = f"cargo build --locked {selection} --message-format=json-render-diagnostics"
    messages = map(json.loads, subprocess.check_output(build.split(), cwd=ROOT).splitlines())
    return str(next(it["executable"] for it in messages if it.get("executable")))


def harness() -> str:
    """The program of tests/support/harness. It is built unless HARNESS_BIN names it."""
    return os.environ.get("HARNESS_BIN") or built("-p holdfast-harness")


def sync_counts(metrics: str) -> dict[float, float]:
    """The syncs in each bucket of a member's histogram, by its upper bound in ms."""
    bucket = r'^etcd_disk_wal_fsync_duration_seconds_bucket\{le="(.+)"\} (\S+)$'
    counts, shorter = {}, 0.0
    for bound, total in re.findall(bucket, metrics, re.MULTILINE):
        counts[float(bound) * 1000] = float(total) - shorter
        shorter = float(total)
    return counts


class Cluster(ExitStack):
    """Its processes and files end with the `with` statement."""

    def __init__(self, generator: Path) -> None:
        super().__init__()
        self.generator = generator
        # The authorities of all clusters have the same name, so they cannot share this.
        self.trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.trust)
        )
        # The latest reply of the harness.
        self.state: Result = {}
        self.harness = self.enter_context(
            subprocess.Popen([harness()], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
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
        """A whole environment, in which nothing leads a client to another cluster."""
        variables = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("ETCD", "HOLDFAST")) and not name.lower().endswith("_proxy")
        }
        for name, field in [("CACERT", "ca"), ("USER", "user"), ("PASSWORD", "password")]:
            if field in self.state:
                variables[f"ETCDCTL_{name}"] = self.state[field]
        return variables | {"ETCDCTL_ENDPOINTS": self.endpoints}

    def show_logs_of_failure(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind and issubclass(kind, Exception):
            for log in filter(Path.exists, map(Path, self.state.get("logs", []))):
                lines = log.read_text(errors="replace").splitlines()[-SHOWN_LINES:]
                print(f"--- {log.name}", *lines, sep="\n", file=sys.stderr)

    def wait_until_healthy(self) -> None:
        until("all are healthy", lambda: all(self.get(it, "/health") for it in self.pids))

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
        return next(it for it in self.pids if self.metric(it, "etcd_server_is_leader"))

    def memory_mib(self) -> int:
        """The resident memory of the largest member."""
        files = (Path(f"/proc/{pid}/statm") for pid in self.pids.values())
        pages = max(int(file.read_text().split()[1]) for file in files)
        return pages * os.sysconf("SC_PAGE_SIZE") >> 20

    def syncs(self) -> Syncs:
        counts: Syncs = Counter()
        for member, pid in self.pids.items():
            for bound, count in sync_counts(self.get(member, "/metrics")).items():
                counts[pid, bound] = round(count)
        return counts

    def longest_sync_ms(self, since: Syncs) -> float:
        """Covers the members that run now, and is rounded up to a power of two."""
        return max((bound for _, bound in self.syncs() - since), default=0)

    def revision(self, member: int = 0) -> int:
        read = {"key": "AA==", "serializable": True}
        return int(self.call(member, "/v3/kv/range", read)["header"]["revision"])

    def bench_command(self, arguments: str) -> list[object]:
        pids = ",".join(map(str, self.pids.values()))
        measured = [] if arguments.startswith("hold") else ["--pids", pids]
        target = ["--json", "--endpoints", self.endpoints]
        for flag, field in [("cacert", "ca"), ("user", "user"), ("password", "password")]:
            target += [f"--{flag}", self.state[field]] if field in self.state else []
        return [self.generator, "bench", *arguments.split(), *target, *measured]

    def bench(self, arguments: str) -> Result:
        before = self.syncs()
        with running(self.bench_command(arguments)) as process:
            return self.with_evidence(result_of(process), before)

    def with_evidence(self, result: Result, since: Syncs) -> Result:
        """Adds the fields which show whether the disk or the generator has shaped a result."""
        thousands = result["ops_per_second"] / 1000
        return result | {
            "longest_sync_ms": self.longest_sync_ms(since),
            "generator_cores": result["client_cpu_seconds_per_1000"] * thousands,
            "server_cores": result["cpu_seconds_per_1000"] * thousands,
        }


def result_of(generator: subprocess.Popen[str], *, may_have_errors: bool = False) -> Result:
    """Waits for the result of `holdfast bench`. One with failed operations is no measurement."""
    output, errors = generator.communicate()
    if not output:
        raise RuntimeError(f"{generator.args!r} has failed: {output}{errors or ''}")
    result = dict(json.loads(output))
    if not may_have_errors and (result["errors"] or not result["operations"]):
        raise RuntimeError(f"{generator.args!r} had errors, or too little time: {output}")
    return result
