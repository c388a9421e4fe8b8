"""The example that connects Java's hook to Flight Recorder and to Dropwizard Metrics."""

import json
import re
import subprocess
from base64 import b64encode
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import test_java
from cluster import Cluster
from drivers import CLIENTS, ROOT, TARGET, lock
from inbox import PATIENCE
from test_java import CHEAP_JVM, EXAMPLES, tool

pytestmark = pytest.mark.skipif("java" not in CLIENTS, reason="needs the Java client")
module = test_java.module

NAME = "shop/customer/7"
HOLDER_TRACE, HOLDER_SPAN = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
WAITER = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


@pytest.fixture
def dropwizard() -> str:
    """The class path of Debian's build, which is unpacked on first use."""
    folder = TARGET / "tools/dropwizard"
    if not folder.exists():
        folder.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=folder.parent) as work:
            packages = ("libdropwizard-metrics-java/trixie", "libslf4j-java/trixie")
            tool(ROOT / ".ci/unpack-debian", work, "trixie", *packages)
            Path(work, "usr/share/java").rename(folder)
    return ":".join(f"{folder}/{it}.jar" for it in ("metrics-core", "slf4j-api", "slf4j-nop"))


@pytest.mark.manual
def test_a_recorded_wait_names_the_trace_of_its_holder(
    tmp_path: Path, module: Path, dropwizard: str, single: Cluster
) -> None:
    path, recording = f"{module}:{dropwizard}:{tmp_path}", tmp_path / "shop.jfr"
    tool("javac", "--class-path", path, "-d", tmp_path, EXAMPLES / "Tracing.java")
    held = single.connect("java").hold(lock(NAME), label=f"00-{HOLDER_TRACE}-{HOLDER_SPAN}-01")
    java = ("java", f"-XX:StartFlightRecording=filename={recording}", "--class-path", path)
    example = single.spawn(*java, "Tracing", WAITER, **CHEAP_JVM)
    single.await_places(NAME, 2)
    queue = single.post("/holdfast.v1.Locks/Get", {"name": b64encode(NAME.encode()).decode()})
    assert [it["label"] for it in queue["lock"]["waiters"]] == [WAITER]
    held.release().succeeds()

    report = example.communicate(timeout=PATIENCE.get())[0]
    assert example.returncode == 0
    counts = dict(re.findall(r"^(holdfast\S+)\s+count = (\d+)", report, re.M))
    assert counts == {"holdfast.lock.wait.granted": "1", "holdfast.lock.hold.released": "1"}
    printed = subprocess.check_output(
        ["jfr", "print", "--json", "--events", "holdfast.LockWait", recording]
    )
    (wait,) = (it["values"] for it in json.loads(printed)["recording"]["events"])
    assert (wait["locks"], wait["outcome"], wait["traceparent"]) == (NAME, "GRANTED", WAITER)
    assert (wait["holderTraceId"], wait["holderSpanId"]) == (HOLDER_TRACE, HOLDER_SPAN)
    assert wait["eventThread"]["javaName"] == "main"
