"""The workload `once` of tests/faults. workload.py describes its arguments and reports.

The command and each library call `once` for each id, at skewed times. Some work fails, some calls
are stopped at a random moment, and some workers are killed in their work.
tests/faults/src/workloads/once.rs has the rules.
"""

import itertools
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from drivers import PROGRAM, Driver, environment
from inbox import now
from workload import (
    CLIENTS,
    WORK_SECONDS,
    access,
    choices,
    endpoints,
    finish,
    like_users,
    repeat,
    report,
    span,
)

KINDS = [*CLIENTS, "command"]
NAMES = 10
LEAST_IDS = 300
# Seconds. The TTL is shorter than many faults, so that leases expire and attempts could overlap.
TTL, GRACE = 4, 0.8
WAIT = 20
LONGEST_SKEW = 0.6
# How long the ids that are still missing may take after the end of the input.
OVERTIME = 50
FAILING_SHARE = 0.15
# For one id in so many a worker is killed, and for one all work fails. Both are prime, so that the
# kinds take turns.
KILLED_EVERY, HOPELESS_EVERY = 29, 37
# For one id in so many, the others start when one kind works. Or else a slow kind might never work.
HEAD_START_EVERY = 3
# For one id in so many, the call with the head start is stopped. A share of all others is too.
STOPPED_EVERY, STOPPED_SHARE = 4, 0.05
ERRORS_OF_A_STOP = ("cancelled", "closed")
EXPECTED_ERRORS = ("busy", "unavailable", "lost", "exhausted", "unrecorded")

# Prints its attempt, its token and the time for as long as it runs, and whether it has finished.
# It exits with 0 at TERM. If it fails, it leaves a child that would work for another second.
JOB = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
def note(state):
    words = os.environ["HOLDFAST_ONCE_ATTEMPT"], os.environ["HOLDFAST_TOKEN"], state
    os.write(1, f"{' '.join(words)} {time.clock_gettime(time.CLOCK_BOOTTIME)}\\n".encode())
def work(seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        note("works")
        time.sleep(0.01)
work(float(sys.argv[1]))
note("finished")
if (code := int(sys.argv[2])) and not os.fork():
    work(1)
os._exit(code)
"""

numbers = itertools.count()
has_enough_ids = threading.Event()


@dataclass
class Caller:
    kind: str
    name: str
    id: str
    # What its work does unless it is stopped: "succeeds", "fails" or "killed".
    fate: str
    # Where a random stop is aimed: at the "wait" and the start, at "work" that lasts until then,
    # or at the "end" of the work and its record.
    stop: str | None = None
    seconds: float = field(default_factory=lambda: choices.uniform(0, 2 * WORK_SECONDS), init=False)
    attempt: dict[str, Any] | None = field(default=None, init=False)
    # Set when its work has begun, or its call has ended.
    has_begun: threading.Event = field(default_factory=threading.Event, init=False)

    def note_work(self, number: int, token: int, began: float, ended: float, whole: bool) -> None:
        fate = self.fate if whole or self.fate == "killed" else "stopped"
        self.attempt = {"number": number, "token": token, "fate": fate, **span(began, ended)}

    @contextmanager
    def stopping(self, stop: Callable[[], object]) -> Iterator[None]:
        def strike() -> None:
            if self.stop != "wait":
                self.has_begun.wait()
            time.sleep(choices.uniform(0, 1.5 * self.seconds))
            stop()

        with ThreadPoolExecutor(1) as pool:
            struck = pool.submit(strike) if self.stop else None
            try:
                yield
            finally:
                self.has_begun.set()
        if struck:
            struck.result()

    def call(self, drivers: dict[str, Driver]) -> None:
        time.sleep(choices.uniform(0, LONGEST_SKEW))
        if self.kind == "command":
            error = self._by_command()
        elif self.fate == "killed" or (self.stop and self.kind == "threads"):
            error = self._by_new_process()
        else:
            error = self._by_library(drivers[self.kind])
        self.has_begun.set()
        who = {"kind": self.kind, "name": self.name, "id": self.id}
        report("once", who | {"attempt": self.attempt, "error": error})

    def _by_new_process(self) -> str | None:
        driver, error = connect(self.kind)
        try:
            return error or self._by_library(driver)
        finally:
            driver.kill()

    def _by_library(self, driver: Driver) -> str | None:
        fails = self.fate == "fails"
        call = driver.start("once", name=self.name, run=self.id, wait=WAIT, fail=fails)
        # Only the end of its client stops a thread.
        stop = partial(driver.start, "close", drain=0) if self.kind == "threads" else call.cancel
        with self.stopping(stop):
            first = done = call.next("granted", "done")
            if first["event"] == "granted":
                self.has_begun.set()
                note_end = partial(self.note_work, first["attempt"], first["token"], first["at"])
                time.sleep(self.seconds)
                if self.fate == "killed":
                    note_end(min([now(), *(it["at"] for it in call.seen("stopped"))]), whole=False)
                    return "killed"
                if self.stop != "work":
                    call.release()
                done = call.next("done")
                note_end(call.seen("stopped")[0]["at"], whole=not call.seen("cancelled"))
        if error := done.get("error"):
            expected = EXPECTED_ERRORS + (ERRORS_OF_A_STOP if self.stop else ())
            assert error in expected or (fails and self.attempt), done
        else:
            assert done["ran"] == bool(self.attempt), done
        return error or None

    def _by_command(self) -> str | None:
        command = [PROGRAM, "lock", self.name, "--once", self.id]
        command += [f"--ttl={TTL}s", f"--grace={GRACE * 1000:.0f}ms", f"--wait={WAIT}s"]
        seconds = WAIT if self.fate == "killed" or self.stop == "work" else self.seconds
        command += ["--", sys.executable, "-SIc", JOB, str(seconds), str(int(self.fate == "fails"))]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "text": True}
        with (
            subprocess.Popen(command, env=environment(variables()), **streams) as wrapper,
            self.stopping(wrapper.terminate),
        ):
            if first := wrapper.stdout.readline():
                self.has_begun.set()
                if self.fate == "killed":
                    wrapper.kill()
                number, token, _, began = first.split()
                words = (first + wrapper.stdout.read()).split()
                times = float(began), float(words[-1])
                self.note_work(int(number), int(token), *times, whole="finished" in words)
        return f"exit code {wrapper.returncode}" if wrapper.returncode else None


def variables() -> dict[str, str]:
    return access | {"ETCDCTL_ENDPOINTS": ",".join(choices.sample(endpoints, len(endpoints)))}


def connect(client: str) -> tuple[Driver, str | None]:
    """Returns a new process, and the error of its connection."""
    defect = {"HOLDFAST_CLIENT_DEFECT": os.environ.get("HOLDFAST_CLIENT_DEFECT", "")}
    driver = Driver(client, variables() | defect)
    connecting = driver.start("connect", ttl=TTL, grace=GRACE, owner=client, timeout=5)
    return driver, connecting.next("done").get("error")


def work_through_an_id(name: str, drivers: dict[str, Driver]) -> None:
    number = next(numbers)
    if number + 1 >= LEAST_IDS:
        has_enough_ids.set()
    if number % KILLED_EVERY == 0:
        # Its lock lasts for a TTL, so the others wait behind it.
        Caller(KINDS[number % len(KINDS)], name, str(number), "killed").call(drivers)
    is_hopeless = number % HOPELESS_EVERY == 1

    def caller(kind: str) -> Caller:
        fate = "fails" if is_hopeless or choices.random() < FAILING_SHARE else "succeeds"
        stop = choices.choice(["wait", "end"]) if choices.random() < STOPPED_SHARE else None
        return Caller(kind, name, str(number), fate, stop)

    callers = [caller(kind) for kind in KINDS]
    first = callers.pop(number % len(KINDS))
    if number % STOPPED_EVERY == 0:
        first.stop = "work" if number % (2 * STOPPED_EVERY) else "end"
    with ThreadPoolExecutor(len(KINDS)) as pool:
        calls = [pool.submit(first.call, drivers)]
        if is_hopeless or first.stop or number % HEAD_START_EVERY == 0:
            first.has_begun.wait(WAIT)
        calls += [pool.submit(other.call, drivers) for other in callers]
    for call in calls:
        call.result()


def main() -> None:
    drivers = {}
    for client in CLIENTS:
        drivers[client], error = connect(client)
        assert not error, f"{client} cannot connect: {error}"
    tasks = [
        partial(work_through_an_id, like_users(f"app/job-{it}"), drivers) for it in range(NAMES)
    ]
    repeat(tasks, before_stop=partial(has_enough_ids.wait, OVERTIME))
    finish()


main()
