"""The example that connects Go's hook to OpenTelemetry and Prometheus, with the real modules."""

import fcntl
import json
import shutil
import subprocess
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from cluster import Cluster, await_listener, free_port
from drivers import CLIENTS, ROOT, TARGET
from inbox import PATIENCE
from test_installation import run

pytestmark = pytest.mark.skipif("go" not in CLIENTS, reason="Go is not among the clients")

# The tests reach no module proxy. In later suites, OpenTelemetry needs a Go after 1.24.
SUITE = "trixie"
PACKAGES = [
    "golang-github-beorn7-perks-dev",
    "golang-github-cespare-xxhash-dev",
    "golang-github-go-logr-logr-dev",
    "golang-github-go-logr-stdr-dev",
    "golang-github-google-uuid-dev",
    "golang-github-klauspost-compress-dev",
    "golang-github-munnerz-goautoneg-dev",
    "golang-github-prometheus-client-golang-dev",
    "golang-github-prometheus-client-model-dev",
    "golang-github-prometheus-common-dev",
    "golang-github-prometheus-procfs-dev",
    "golang-golang-x-sys-dev",
    "golang-google-protobuf-dev",
    "golang-opentelemetry-otel-dev",
]
OTHER_REQUESTS = 100
# The numbers of the traces. The other requests have lower ones.
HOLDER, REFUSED, SERVED = 1001, 1002, 1003

Span = dict[str, Any]


def modules() -> Path:
    """Returns a GOPATH with the packages. It is kept for later runs."""
    folder = TARGET / "clients/go-tracing"
    installed, packages = folder / "installed", [f"{it}/{SUITE}" for it in PACKAGES]
    with folder.with_suffix(".lock").open("w") as turn:
        fcntl.flock(turn, fcntl.LOCK_EX)
        if not installed.exists() or installed.read_text().split() != packages:
            shutil.rmtree(folder, ignore_errors=True)
            subprocess.run([ROOT / ".ci/unpack-debian", folder, SUITE, *packages], check=True)
            installed.write_text("\n".join(packages))
    return folder / "usr/share/gocode"


@pytest.fixture
def program(tmp_path: Path) -> Path:
    source = tmp_path / "src/tracing"
    shutil.copytree(ROOT / "docs/examples/go/tracing", source)
    shutil.copytree(ROOT / "clients/go", tmp_path / "src/holdfast.invalid/holdfast")
    run(source, "go", "build", GO111MODULE="off", GOPATH=f"{tmp_path}:{modules()}")
    return source / "tracing"


def trace_id(number: int) -> str:
    return f"{number:032x}"


def attributes(span: Span) -> dict[str, Any]:
    return {it["Key"]: it["Value"]["Value"] for it in span["Attributes"]}


class Service:
    def __init__(self, cluster: Cluster, program: Path) -> None:
        self._cluster, self._port = cluster, free_port()
        self._process = cluster.spawn(program, f"127.0.0.1:{self._port}")
        await_listener(self._port)

    def _connect(self) -> HTTPConnection:
        connection = HTTPConnection("127.0.0.1", self._port, timeout=PATIENCE.get())
        return self._cluster.enter_context(closing(connection))

    def begin(self, customer: int, trace: int, body: bytes = b"x") -> HTTPConnection:
        """The request has a body of one byte. Until that is sent, it keeps its lock."""
        headers = {"traceparent": f"00-{trace_id(trace)}-{1:016x}-01", "Content-Length": "1"}
        connection = self._connect()
        connection.request("PUT", f"/invoice?customer={customer}", body, headers)
        return connection

    def metrics(self) -> list[str]:
        connection = self._connect()
        connection.request("GET", "/metrics")
        return connection.getresponse().read().decode().splitlines()

    def stop(self) -> dict[tuple[str, str], Span]:
        """Returns the exported spans by their trace and name."""
        self._process.terminate()
        assert self._process.stdout
        spans = [json.loads(it) for it in self._process.stdout]
        assert self._process.wait() == 0
        return {(it["SpanContext"]["TraceID"], it["Name"]): it for it in spans}


def test_the_span_of_a_wait_leads_to_the_holder_among_a_hundred_requests(
    program: Path, single: Cluster
) -> None:
    first, second = services = [Service(single, program) for _ in range(2)]
    holder = first.begin(0, HOLDER, body=b"")
    single.await_places("customer/0", 1)
    refused = second.begin(0, REFUSED)
    numbers = range(1, OTHER_REQUESTS + 1)
    others = [services[it % 2].begin(it, it, body=b"") for it in numbers]
    assert refused.getresponse().status == HTTPStatus.SERVICE_UNAVAILABLE
    single.await_places("customer/0", 1)
    served = second.begin(0, SERVED)
    single.await_places("customer/0", 2)
    for request in (holder, *others):
        request.send(b"x")
    assert {it.getresponse().status for it in (holder, served, *others)} == {HTTPStatus.OK}

    metrics, granted = second.metrics(), OTHER_REQUESTS // 2 + 1
    assert 'lock_wait_seconds_count{kind="lock",outcome="busy"} 1' in metrics
    assert f'lock_wait_seconds_count{{kind="lock",outcome="granted"}} {granted}' in metrics
    assert f'lock_hold_seconds_count{{kind="lock",outcome="released"}} {granted}' in metrics

    spans = first.stop() | second.stop()
    for trace, outcome in ((REFUSED, "busy"), (SERVED, "granted")):
        wait = spans[trace_id(trace), "lock wait"]
        assert wait["Parent"] == spans[trace_id(trace), "store invoice"]["SpanContext"]
        assert attributes(wait)["lock.outcome"] == outcome
        (link,) = [it["SpanContext"] for it in wait["Links"]]
        assert link["TraceID"] == attributes(wait)["lock.holder.trace_id"] == trace_id(HOLDER)
        assert link["SpanID"] == spans[link["TraceID"], "store invoice"]["SpanContext"]["SpanID"]
    assert attributes(spans[trace_id(HOLDER), "lock hold"])["lock.names"] == ["customer/0"]
    assert not any(spans[trace_id(it), "lock wait"]["Links"] for it in numbers)
