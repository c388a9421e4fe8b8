"""Fixtures that give a module's tests to the thin clients, also tests that it has imported."""

import signal
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

import cluster
from drivers import CLIENTS, THIN_CLIENTS, Call, Driver
from inbox import PATIENCE

# The thin clients lack these commands, and writes without a hold.
INSPECTIONS = ("queue", "list")
WRITES = ("put", "delete")
# A developer may have this in the shell that runs the tests of the guides.
REAL_LOGIN = {"ETCDCTL_USER": "app:secret"}


class AssistedDriver(Driver):
    """Leaves the commands with which a test prepares or inspects keys to a driver in Python."""

    def __init__(self, client: str, variables: Mapping[str, str]) -> None:
        super().__init__(client, variables)
        self._variables = variables
        self._assistant: Driver | None = None

    def start(self, do: str, **fields: Any) -> Call:
        if do not in INSPECTIONS and (do not in WRITES or "hold" in fields):
            return super().start(do, **fields)
        if not self._assistant:
            self._assistant = Driver("threads", self._variables)
            self._assistant.run("connect", owner="assistant")
        return self._assistant.start(do, **fields)

    def kill(self) -> None:
        super().kill()
        if self._assistant:
            self._assistant.kill()


@pytest.fixture(scope="module", autouse=True)
def only_thin_clients() -> Iterator[None]:
    """All modules share the list `CLIENTS`, so it is changed in place."""
    if not THIN_CLIENTS:
        pytest.skip("no thin client is chosen")
    usual = CLIENTS.copy()
    CLIENTS[:] = THIN_CLIENTS
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "Driver", AssistedDriver)
        yield
    CLIENTS[:] = usual


@pytest.fixture(params=THIN_CLIENTS)
def client(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def stop_worker_and_standby(members: cluster.Cluster, *service: str | Path) -> None:
    """Both signals must end a guide's service without an error, and let its job finish.

    The job has the id in `JOB`, prints `working`, and returns after its process has got the signal.
    """
    # A shell lets what it starts in the background ignore SIGINT.
    command = ("sh", "-c", 'exec env --default-signal=INT "$@" 2>&1', "-", *service)
    for stop in (signal.SIGTERM, signal.SIGINT):
        worker = members.spawn(*command, JOB=stop.name)
        assert worker.stdout
        assert worker.stdout.readline() == "working\n"
        standby = members.spawn(*command, JOB=stop.name)
        members.await_places("billing/invoices", 2)
        for process, remaining in ((standby, 1), (worker, 0)):
            process.send_signal(stop)
            assert process.communicate(timeout=PATIENCE.get())[0] == ""
            assert len(members.places("billing/invoices")) == remaining
        assert '"succeeded"' in members.etcdctl("get", f"billing/invoices.once/{stop.name}")
