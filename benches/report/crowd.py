"""Many clients of the real libraries, in several generator processes.

A generator has the arguments TTL and INTERVAL, in seconds, and etcdctl's variables. With a TTL of 0
its clients choose none. Each line `NAME DELAY ENDPOINTS` of its input starts a client with its own
session and connections. That client holds the lock NAME, and takes it again after a loss. After
DELAY, and then once in each INTERVAL unless that is 0, it takes and releases a further lock. A
generator ends with its input, and prints:

    ready              It reads its input.
    held               A client has got its lock.
    lost CAUSE         A client has lost its lock.
    further SECONDS    A further lock has taken so long.
    failed ERROR       An attempt to connect or to take a lock has failed.
    late SECONDS       A timer of the generator has fired so late.
"""

import json
import math
import os
import random
import subprocess
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field

import tools
from members import PATIENCE_SECONDS, Cluster

KINDS = ("go", "python", "rust", "command")
PREFIX = "app/"
LEAST_PROCESSES = 4
# A client has several descriptors while it starts or moves.
CLIENTS_PER_PROCESS = 2500
POLL_SECONDS = 0.01
# A gradual start lasts at least so long, so that the renewals are spread as in a real fleet.
RAMP_SECONDS = 10
# So many clients start at once, and as many more as have got their locks in the last polls. Thus
# each waits only briefly, however slow the members are.
LEAST_STARTING = 4
RECENT_POLLS = 20


@dataclass
class Tally:
    """What the generators have reported in some period."""

    lost_by_kind: Counter[str] = field(default_factory=Counter)
    failures: int = 0
    # The first text for each kind of client, of a loss and of a failure.
    examples: dict[str, str] = field(default_factory=dict)
    further_seconds: list[float] = field(default_factory=list)
    late_seconds: float = 0
    # When a client of each kind has last got its lock, by the monotonic clock.
    held_at: dict[str, float] = field(default_factory=dict)


def generator(kind: str, cluster: Cluster) -> list[str]:
    """The command of the generator for one of KINDS."""
    if kind == "command":
        return [*tools.command("fleet:python"), f"--program={cluster.holdfast}"]
    return tools.command(f"fleet:{kind}")


class Crowd(ExitStack):
    """Its processes end with the `with` statement."""

    def __init__(
        self, cluster: Cluster, ttl_seconds: int, interval_seconds: int, prefix: str = PREFIX
    ) -> None:
        super().__init__()
        self.cluster = cluster
        self.ttl_seconds = ttl_seconds
        self.interval_seconds = interval_seconds
        self.prefix = prefix
        # Returns the endpoints of the next client.
        self.next_endpoints: Callable[[], str] = lambda: cluster.endpoints
        self.kinds: Sequence[str] = ()
        self.processes: list[subprocess.Popen[str]] = []
        self.size = 0
        # Guards the rest, which the readers of the generators change.
        self._counting = threading.Lock()
        self._tally = Tally()
        self.holding = 0

    def spawn(self, kinds: Sequence[str], most: int, order: str = "random") -> None:
        """Starts generators for up to `most` clients of each kind, which take turns."""
        self.kinds = kinds
        variables = self.cluster.client_variables() | {
            "HOLDFAST_ENDPOINT_ORDER": order,
            # The processes use all cores together. Idle threads of Go would only spin.
            "GOMAXPROCS": str(math.ceil(len(os.sched_getaffinity(0)) / LEAST_PROCESSES)),
        }
        each = max(min(most, LEAST_PROCESSES), math.ceil(most / CLIENTS_PER_PROCESS))
        arguments = [str(self.ttl_seconds), str(self.interval_seconds)]
        for kind in list(kinds) * each:
            command = [*generator(kind, self.cluster), *arguments]
            process = subprocess.Popen(
                command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            self.callback(process.wait)
            self.callback(process.kill)
            self.processes.append(process)
            assert process.stdout
            if "ready\n" not in process.stdout:
                raise RuntimeError(f"the generator {command} has ended at its start")
            threading.Thread(target=self._read, args=(kind, process), daemon=True).start()

    def add_client(self) -> None:
        process = self.processes[self.size % len(self.processes)]
        delay = random.uniform(0, self.interval_seconds)
        line = f"{self.lock_name(self.size)} {delay:.3f} {self.next_endpoints()}"
        print(line, file=process.stdin, flush=True)
        self.size += 1

    def lock_name(self, client: int) -> str:
        return f"{self.prefix}{client}"

    def granted_ttl_seconds(self) -> int:
        """Fails unless all kinds of clients hold their locks with the same TTL."""
        if self.ttl_seconds:
            return self.ttl_seconds
        found = {}
        for client, kind in enumerate(self.kinds):
            show = [str(self.cluster.holdfast), "locks", "show", "--json", self.lock_name(client)]
            lock = json.loads(subprocess.check_output(show, env=self.cluster.client_variables()))
            found[kind] = int(lock["holder"]["ttl_seconds"])
        if len(set(found.values())) > 1:
            raise RuntimeError(f"the clients have different default TTLs: {found}")
        return found[self.kinds[0]]

    def grow_gradually(self, size: int) -> None:
        """Returns when so many clients hold their locks."""
        began, first = time.monotonic(), self.size
        recent = deque([self.holding], RECENT_POLLS)

        def room() -> int:
            recent.append(self.holding)
            window = LEAST_STARTING + max(0, recent[-1] - recent[0])
            due = first + int((size - first) * (time.monotonic() - began) / RAMP_SECONDS)
            return min(size, due, self.holding + window) - self.size

        while self.size < size:
            time.sleep(POLL_SECONDS)
            self._require(lambda: room() > 0)
            for _ in range(room()):
                self.add_client()
        self._require(self.all_hold)

    def all_hold(self) -> bool:
        return self.holding == self.size

    def wait(self, seconds: float, until: Callable[[], bool] = lambda: False) -> bool:
        """Returns whether the condition was met in time. Fails if a generator has ended."""
        deadline = time.monotonic() + seconds
        while not until():
            for process in self.processes:
                if process.poll() is not None:
                    raise RuntimeError(f"{process.args!r} has ended with {process.returncode}")
            if time.monotonic() >= deadline:
                return False
            time.sleep(POLL_SECONDS)
        return True

    def take_tally(self) -> Tally:
        """Returns all reports since the previous call."""
        with self._counting:
            tally, self._tally = self._tally, Tally()
        return tally

    def forget_all_but_losses(self) -> int:
        """Returns their number."""
        with self._counting:
            self._tally = Tally(self._tally.lost_by_kind, examples=self._tally.examples)
            return self._tally.lost_by_kind.total()

    def _require(self, condition: Callable[[], bool]) -> None:
        if not self.wait(PATIENCE_SECONDS, condition):
            examples = self.take_tally().examples
            raise TimeoutError(f"only {self.holding} of {self.size} clients hold: {examples}")

    def _read(self, kind: str, process: subprocess.Popen[str]) -> None:
        assert process.stdout
        try:
            for line in process.stdout:
                event, _, detail = line.rstrip().partition(" ")
                with self._counting:
                    self._count(kind, event, detail)
        finally:
            # A generator without a reader would seem to lose nothing.
            process.kill()

    def _count(self, kind: str, event: str, detail: str) -> None:
        tally = self._tally
        match event:
            case "held":
                tally.held_at[kind] = time.monotonic()
                self.holding += 1
            case "lost":
                self.holding -= 1
                tally.lost_by_kind[kind] += 1
                tally.examples.setdefault(f"{kind} lost", detail)
            case "failed":
                tally.failures += 1
                tally.examples.setdefault(f"{kind} failed", detail)
            case "further":
                tally.further_seconds.append(float(detail))
            case "late":
                tally.late_seconds = max(tally.late_seconds, float(detail))
            case _:
                raise ValueError(f"the generator for {kind} has printed {event} {detail}")
