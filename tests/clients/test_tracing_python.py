"""With the example for OpenTelemetry, the trace of a slow request leads to the one in its way."""

import json
import os
import re
import subprocess
import sys
import threading
from collections import Counter
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from cluster import Cluster
from drivers import LANGUAGES, ROOT, environment
from inbox import PATIENCE, Inbox
from installations import python_packages

pytestmark = pytest.mark.skipif("python" not in LANGUAGES, reason="tests the library for Python")

EXAMPLE = ROOT / "docs/examples/python/tracing.py"
SERVICE = ROOT / "tests/clients/callers/traced_service.py"
RUNTIMES = ("threads", "asyncio")
REQUESTS_OF_EACH = 50
LOCKS = [f"customer/{it}" for it in range(10)]
BLOCKED = LOCKS[7]
# The member reports a holder that has kept others waiting for so long.
BLOCKING_SECONDS = 10
# For the five requests of each process that need the blocked lock. On a busy machine, a shorter
# wait could end before the member has responded.
WAITS = (0, BLOCKING_SECONDS, BLOCKING_SECONDS, None, None)

Span = dict[str, Any]


class Request(NamedTuple):
    order: str
    lock: str
    wait: float | None = None
    is_slow: bool = False

    @property
    def outcome(self) -> str:
        return "granted" if self.wait is None else "busy"


SLOW = Request("the slow order", BLOCKED, is_slow=True)


@pytest.fixture(scope="module")
def path() -> str:
    folders = (ROOT / "clients/python/src", EXAMPLE.parent, python_packages("python-tracing"))
    return os.pathsep.join(map(str, folders))


class Service:
    def __init__(
        self, member: Cluster, path: str, folder: Path, runtime: str, *, is_slow: bool
    ) -> None:
        self.runtime, self._folder, waits = runtime, folder, iter(WAITS)
        locks = enumerate(LOCKS[it % len(LOCKS)] for it in range(REQUESTS_OF_EACH))
        self.requests = [SLOW] * is_slow + [
            Request(f"order {runtime}-{number}", lock, next(waits) if lock == BLOCKED else None)
            for number, lock in locks
        ]
        plan = json.dumps([it._asdict() for it in self.requests])
        self.process = subprocess.Popen(
            [sys.executable, SERVICE, runtime, folder, plan],
            env=environment(member.variables | {"PYTHONPATH": path}),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        member.callback(self.process.wait)
        member.callback(self.process.kill)
        self.lines: Inbox[str] = Inbox()
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            print(f"{self.runtime}: {line}", end="")
            self.lines.put(line.strip())
        self.lines.close()

    def expect(self, line: str) -> None:
        self.lines.take(line, line.__eq__)

    def proceed(self) -> None:
        print(file=self.process.stdin, flush=True)

    def spans(self) -> list[Span]:
        lines = (self._folder / f"{self.runtime}.spans").read_text().splitlines()
        return [json.loads(it) for it in lines]

    def metrics(self) -> str:
        return (self._folder / f"{self.runtime}.metrics").read_text()


def counts(metrics: str, phase: str) -> dict[str, float]:
    series = rf'holdfast_client_{phase}_seconds_count{{kind="lock",outcome="(\w+)"}} (\S+)'
    return {outcome: float(count) for outcome, count in re.findall(series, metrics)}


def wait_of(spans: list[Span], order: str) -> Span:
    (request,) = (it for it in spans if it["name"] == order)
    (wait,) = (it for it in spans if it["parent_id"] == request["context"]["span_id"])
    assert wait["name"] == "lock wait"
    return wait


def holder_of(spans: list[Span], wait: Span) -> Span:
    """Follows the link, as a click in a viewer of traces does."""
    (link,) = wait["links"]
    ids = ("trace_id", "span_id")
    (holder,) = (it for it in spans if all(it["context"][id] == link["context"][id] for id in ids))
    assert f"0x{wait['attributes']['holdfast.holder.trace_id']}" == holder["context"]["trace_id"]
    return holder


def seconds(span: Span) -> float:
    start, end = (datetime.fromisoformat(span[it]) for it in ("start_time", "end_time"))
    return (end - start).total_seconds()


@pytest.mark.parametrize("slow_runtime", RUNTIMES)
def test_among_a_hundred_requests_the_span_of_a_waiter_leads_to_the_slow_holder(
    single: Cluster, path: str, tmp_path: Path, slow_runtime: str
) -> None:
    services = [Service(single, path, tmp_path, it, is_slow=it == slow_runtime) for it in RUNTIMES]
    slow_service = services[RUNTIMES.index(slow_runtime)]
    slow_service.expect("holding")
    for service in services:
        for _ in service.requests:
            service.expect("begun")
    for service in services:
        service.proceed()
    for service in services:
        for request in service.requests:
            if request.lock != BLOCKED or request.outcome == "busy":
                service.expect(f"ended {request.order}")
    warning = slow_service.lines.take("the warning", lambda it: "kept others waiting" in it)
    for service in services:
        service.proceed()
    for service in services:
        assert service.process.wait(PATIENCE.get()) == 0

    spans = [span for service in services for span in service.spans()]
    for request in (it for service in services for it in service.requests if it != SLOW):
        wait = wait_of(spans, request.order)
        attributes = wait["attributes"]
        assert attributes["holdfast.lock"] == request.lock
        assert attributes["holdfast.outcome"] == request.outcome
        if request.lock == BLOCKED:
            assert holder_of(spans, wait)["name"] == SLOW.order
            assert attributes["holdfast.holder.owner"] == slow_runtime
            assert seconds(wait) >= (request.wait or 0)
        elif wait["links"]:
            holder = holder_of(spans, wait)["name"]
            assert holder != request.order
            assert wait_of(spans, holder)["attributes"]["holdfast.lock"] == request.lock
    assert not wait_of(spans, SLOW.order)["links"]

    # The holder's own log and the lock's history name the same trace.
    (slow,) = (it for it in spans if it["name"] == SLOW.order)
    trace_id = slow["context"]["trace_id"].removeprefix("0x")
    assert seconds(slow) >= BLOCKING_SECONDS
    assert warning.startswith(f"'{BLOCKED}' (label '00-{trace_id}-")
    assert f"handle ({SERVICE}:" in warning
    assert trace_id in single.holdfast("locks", "history", BLOCKED).stdout

    for service in services:
        outcomes = Counter(it.outcome for it in service.requests)
        assert counts(service.metrics(), "wait") == outcomes
        assert counts(service.metrics(), "hold") == {"released": outcomes["granted"]}


def test_the_example_runs_by_itself(single: Cluster, path: str) -> None:
    env = environment(single.variables | {"PYTHONPATH": path})
    command = [sys.executable, str(EXAMPLE)]
    output = subprocess.check_output(command, env=env, text=True, timeout=PATIENCE.get())
    spans = [json.loads(it) for it in re.findall(r"^\{$.*?^\}$", output, re.M | re.S)]
    assert holder_of(spans, wait_of(spans, "other request"))["name"] == "slow request"
    assert counts(output, "wait") == {"granted": 1, "busy": 1}
