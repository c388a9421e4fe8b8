"""The workload `once` of tests/faults. workload.py describes its arguments and reports.

The command and each library call `once` for each id, at skewed times. Some work fails, and some
workers are killed in their work. tests/faults/src/workloads/once.rs has the rules.
"""

import itertools
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from drivers import CLIENTS, PROGRAM, Driver, environment
from inbox import now
from workload import WORK_SECONDS, access, choices, endpoints, finish, repeat, report, span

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
EXPECTED_ERRORS = ("busy", "unavailable", "lost", "exhausted", "unrecorded")

# Prints its attempt, its token and the time for as long as it runs.
JOB = """
import os, sys, time
attempt, token = os.environ["HOLDFAST_ONCE_ATTEMPT"], os.environ["HOLDFAST_FENCE"].split("=")[1]
end = time.monotonic() + float(sys.argv[1])
while True:
    print(attempt, token, time.clock_gettime(time.CLOCK_BOOTTIME), flush=True)
    if time.monotonic() > end:
        sys.exit(int(sys.argv[2]))
    time.sleep(0.01)
"""

numbers = itertools.count()
has_enough_ids = threading.Event()


@dataclass
class Caller:
    kind: str
    name: str
    id: str
    # What its work does: "succeeds", "fails" or "killed".
    fate: str
    attempt: dict[str, Any] | None = field(default=None, init=False)
    # Set when its work has begun, or its call has ended.
    has_begun: threading.Event = field(default_factory=threading.Event, init=False)

    def note_work(self, number: int, token: int, began: float, ended: float) -> None:
        self.attempt = {"number": number, "token": token, "fate": self.fate, **span(began, ended)}

    def call(self, drivers: dict[str, Driver]) -> None:
        time.sleep(choices.uniform(0, LONGEST_SKEW))
        if self.kind == "command":
            error = self._by_command()
        elif self.fate == "killed":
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
        first = done = call.next("granted", "done")
        if first["event"] == "granted":
            self.has_begun.set()
            note_end = partial(self.note_work, first["attempt"], first["token"], first["at"])
            time.sleep(WORK_SECONDS)
            if self.fate == "killed":
                note_end(min([now(), *(it["at"] for it in call.seen("stopped"))]))
                return "killed"
            done = call.release().next("done")
            note_end(call.seen("stopped")[0]["at"])
        if error := done.get("error"):
            assert error in EXPECTED_ERRORS or (fails and self.attempt), done
        else:
            assert done["ran"] == bool(self.attempt), done
        return error or None

    def _by_command(self) -> str | None:
        command = [PROGRAM, "lock", self.name, "--once", self.id]
        command += [f"--ttl={TTL}s", f"--grace={GRACE * 1000:.0f}ms", f"--wait={WAIT}s"]
        seconds = WAIT if self.fate == "killed" else WORK_SECONDS
        command += ["--", sys.executable, "-SIc", JOB, str(seconds), str(int(self.fate == "fails"))]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, env=environment(variables()), **streams) as wrapper:
            if first := wrapper.stdout.readline():
                self.has_begun.set()
                if self.fate == "killed":
                    wrapper.kill()
                number, token, began = first.split()
                ended = (first + wrapper.stdout.read()).split()[-1]
                self.note_work(int(number), int(token), float(began), float(ended))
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
        return Caller(kind, name, str(number), fate)

    callers = [caller(kind) for kind in KINDS]
    first = callers.pop(number % len(KINDS))
    with ThreadPoolExecutor(len(KINDS)) as pool:
        calls = [pool.submit(first.call, drivers)]
        if is_hopeless or number % HEAD_START_EVERY == 0:
            first.has_begun.wait(WAIT)
        calls += [pool.submit(other.call, drivers) for other in callers]
    for call in calls:
        call.result()


def main() -> None:
    drivers = {}
    for client in CLIENTS:
        drivers[client], error = connect(client)
        assert not error, f"{client} cannot connect: {error}"
    tasks = [partial(work_through_an_id, f"app/job-{it}", drivers) for it in range(NAMES)]
    repeat(tasks, before_stop=partial(has_enough_ids.wait, OVERTIME))
    finish()


main()
