"""The example that connects Node's hook to traces in an AsyncLocalStorage, and to prom-client."""

import json
import re
import shutil
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import test_node
from cluster import Cluster, await_listener, free_port, urlopen
from drivers import CLIENTS, ROOT, TARGET
from inbox import PATIENCE
from test_manual import example
from test_node import NODE, tool

pytestmark = [
    pytest.mark.xdist_group("node"),
    pytest.mark.skipif("node" not in CLIENTS, reason="node is not chosen"),
]
project = test_node.project

REQUESTS = 100
ORDER = b"order"


@pytest.fixture
def program(project: Path) -> Path:
    """The example beside Debian's prom-client, which is unpacked on first use."""
    folder = TARGET / "tools/prom-client"
    if not folder.exists():
        folder.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=folder.parent) as work:
            # It provides node-prom-client, with all dependencies of that.
            package = "node-configurable-http-proxy/trixie"
            tool(ROOT, ROOT / ".ci/unpack-debian", work, "trixie", package)
            Path(work, "usr/share/nodejs").rename(folder)
    for name in ("prom-client", "tdigest", "bintrees"):
        shutil.copytree(folder / name, project / "node_modules" / name)
    (program := project / "tracing.mjs").write_text(example("node/tracing.mjs"))
    return program


def trace_of(customer: int) -> str:
    return f"{customer + 1:032x}"


def begin_upload(port: int, customer: int, trace: str) -> HTTPConnection:
    """The request keeps its lock until it gets its body."""
    connection = HTTPConnection("127.0.0.1", port, timeout=PATIENCE.get())
    connection.putrequest("PUT", f"/customers/{customer}")
    connection.putheader("traceparent", f"00-{trace}-00f067aa0ba902b7-01")
    connection.putheader("content-length", str(len(ORDER)))
    connection.endheaders()
    return connection


def finish_upload(connection: HTTPConnection) -> None:
    connection.send(ORDER)
    assert connection.getresponse().status == 204
    connection.close()


@pytest.mark.manual
def test_the_span_of_a_wait_links_to_its_holder_among_a_hundred_requests(
    single: Cluster, program: Path, tmp_path: Path
) -> None:
    ports = [free_port(), free_port()]
    for port in ports:
        script = 'exec "$0" "$1" > "$2"'
        single.spawn("sh", "-c", script, NODE, program, tmp_path / f"{port}", PORT=str(port))
        await_listener(port)
    uploads = [begin_upload(ports[it % 2], it, trace_of(it)) for it in range(REQUESTS)]
    single.await_places("shop/customer", REQUESTS)
    slow, waiter_trace = 6, "f" * 32
    waiter = begin_upload(ports[1], slow, waiter_trace)
    single.await_places(f"shop/customer/{slow}", 2)
    holder = uploads.pop(slow)
    for upload in (*uploads, holder, waiter):
        finish_upload(upload)

    lines = [line for port in ports for line in (tmp_path / f"{port}").read_text().splitlines()]
    spans = [json.loads(it) for it in lines]
    waits = {it["traceId"]: it for it in spans if it["name"] == "wait for lock"}
    requests = {it["traceId"]: it for it in spans if it["name"] != "wait for lock"}
    assert len(waits) == len(requests) == REQUESTS + 1
    for trace, wait in waits.items():
        assert wait["parentSpanId"] == requests[trace]["spanId"]
        assert bool(wait["links"]) == (trace == waiter_trace)
    wait, culprit = waits[waiter_trace], requests[trace_of(slow)]
    assert wait["links"] == [{"context": {it: culprit[it] for it in ("traceId", "spanId")}}]
    assert wait["attributes"]["holdfast.holder.trace_id"] == trace_of(slow)

    with urlopen(f"http://127.0.0.1:{ports[1]}/metrics") as response:
        counts = re.findall(r"^app_lock_seconds_count{(.*)} (\d+)", response.read().decode(), re.M)
    assert {labels: int(count) for labels, count in counts} == {
        'phase="waited",kind="lock",outcome="granted"': REQUESTS // 2 + 1,
        'phase="held",kind="lock",outcome="released"': REQUESTS // 2 + 1,
    }
