"""The drivers of the clients, as processes. README.md describes their protocol."""

import itertools
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from inbox import Inbox, now

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
RUST_PROGRAMS = TARGET / "debug/examples"
GO_PROGRAMS = TARGET / "clients/go-programs"
PROGRAM = os.environ.get("HOLDFAST_BIN") or str(TARGET / "debug/holdfast")

_PYTHON = [sys.executable, str(ROOT / "clients/python/tests/driver.py")]
# What starts each driver.
COMMANDS = {
    "rust": [str(TARGET / "debug/examples/driver")],
    "threads": [*_PYTHON, "threads"],
    "asyncio": [*_PYTHON, "asyncio"],
    "go": [str(TARGET / "clients/go-programs/driver")],
    "node": [str(TARGET / "clients/node-driver")],
    "java": [str(TARGET / "clients/java-driver")],
}
# These have their sessions through `Channels`, and make all calls in JSON.
HTTP_CLIENTS = ("node", "java")
CLIENTS = os.environ.get("HOLDFAST_CLIENTS", ",".join(COMMANDS)).split(",")
GRPC_CLIENTS = [it for it in CLIENTS if it not in HTTP_CLIENTS]
# Without TLS, Java uses HTTP/1.1, and so a socket for each call that is under way.
MULTIPLEXING_CLIENTS = [it for it in CLIENTS if it != "java"]
LANGUAGES = sorted({"python" if it in ("threads", "asyncio") else it for it in CLIENTS})

# The defaults are too short for a busy machine.
TIMEOUTS = {"ETCDCTL_DIAL_TIMEOUT": "20s", "ETCDCTL_COMMAND_TIMEOUT": "20s"}
# For a test that decides which member a client uses.
LISTED_ORDER = {"HOLDFAST_ENDPOINT_ORDER": "listed"}

# A pause between two readings of the clocks makes their difference larger.
_SUSPENDED_SECONDS = min(-time.monotonic() + now() for _ in range(10))

Event = dict[str, Any]
Want = dict[str, Any]


def lock(name: str) -> Want:
    return {"name": name, "kind": "lock"}


def read(name: str) -> Want:
    return {"name": name, "kind": "read"}


def semaphore(name: str, limit: int, weight: int = 1) -> Want:
    return {"name": name, "kind": "semaphore", "limit": limit, "weight": weight}


def environment(variables: Mapping[str, str]) -> dict[str, str]:
    """This process's variables, without any that could lead a client to another server."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("ETCD", "HOLDFAST", "PG")) and not name.lower().endswith("_proxy")
    }
    return inherited | TIMEOUTS | dict(variables)


class Driver:
    """One client process. Its commands and output are printed, which pytest shows on failure."""

    def __init__(
        self,
        client: str,
        variables: Mapping[str, str],
        command: Sequence[str] = (),
        events: Inbox[Event] | None = None,
    ) -> None:
        self.client = client
        self.log = Call(self, "log")
        self.hook = Call(self, "hook")
        self.events: Inbox[Event] = events or Inbox()
        self.stderr: list[str] = []
        # Node and Java read the clock of the stamps only to 10 ms, so they add this to another one.
        suspended = {"HOLDFAST_DRIVER_SUSPENDED": f"{_SUSPENDED_SECONDS:.6f}"}
        self.process = subprocess.Popen(
            command or COMMANDS[client],
            env=environment({**suspended, **variables}),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
        )
        self._ids = itertools.count(1)
        self._writing = threading.Lock()
        for reader in (self._read_events, self._read_stderr):
            threading.Thread(target=reader, daemon=True).start()

    def __repr__(self) -> str:
        return f"{self.client}[{self.process.pid}]"

    def _read_events(self) -> None:
        assert self.process.stdout
        try:
            for line in self.process.stdout:
                print(f"{now():.3f} {self} printed {line[:500].rstrip()}")
                self.events.put(json.loads(line))
        finally:
            self.events.close()

    def _read_stderr(self) -> None:
        assert self.process.stderr
        for line in self.process.stderr:
            print(f"{now():.3f} {self} logged {line.rstrip()}")
            self.stderr.append(line)

    def send(self, command: dict[str, Any]) -> None:
        assert self.process.stdin
        line = json.dumps(command)
        with self._writing:
            print(f"{now():.3f} {self} is sent {line[:500]}")
            self.process.stdin.write(line + "\n")
            self.process.stdin.flush()

    def start(self, do: str, **fields: Any) -> "Call":
        call = Call(self, f"{do}-{next(self._ids)}")
        self.send({"do": do, "id": call.id, **fields})
        return call

    def run(self, do: str, **fields: Any) -> Event:
        """Runs a command that must succeed."""
        return self.start(do, **fields).succeeds()

    def result(self, do: str, **fields: Any) -> Any:
        return self.run(do, **fields)["result"]

    def acquire(self, *wants: Want, **options: Any) -> "Call":
        return self.start("acquire", wants=wants, **options)

    def hold(self, *wants: Want, **options: Any) -> "Call":
        """Acquires, and waits for the grant."""
        call = self.acquire(*wants, **options)
        call.granted()
        return call

    def peak_memory(self) -> int:
        """In bytes."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.split("VmHWM:")[1].split()[0]) * 1024

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Call:
    """One command of a driver, with its events."""

    def __init__(self, driver: Driver, id: str) -> None:
        self.driver = driver
        self.id = id
        self.grant: Event = {}

    def next(self, *kinds: str) -> Event:
        """Waits for an event of one of these kinds; fails at once if the call ends instead."""
        what = f"{' or '.join(kinds)} of {self.id} in {self.driver}"
        event = self.driver.events.take(
            what, lambda event: event["id"] == self.id and event["event"] in (*kinds, "done")
        )
        assert event["event"] in kinds, f"expected {what}, got {event}"
        return event

    def seen(self, *kinds: str) -> list[Event]:
        events = self.driver.events.history()
        return [event for event in events if event["id"] == self.id and event["event"] in kinds]

    def granted(self) -> Event:
        self.grant = self.next("granted")
        return self.grant

    @property
    def token(self) -> int:
        return int(self.grant["token"])

    def succeeds(self) -> Event:
        done = self.next("done")
        assert not done.get("error"), f"{self.driver}: {done}"
        return done

    def fails(self, *errors: str) -> Event:
        done = self.next("done")
        assert done.get("error") in errors, f"{self.driver}: expected {errors}, got {done}"
        assert done["message"]
        return done

    def release(self) -> "Call":
        self.driver.send({"do": "release", "id": self.id})
        return self

    def cancel(self) -> "Call":
        self.driver.send({"do": "cancel", "id": self.id})
        return self

    def guard(self, do: str, **fields: Any) -> "Call":
        """Starts a command on this call's guard."""
        return self.driver.start(do, hold=self.id, **fields)

    def valid(self) -> bool:
        return bool(self.guard("valid").succeeds()["valid"])
