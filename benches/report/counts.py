"""Counts the work of three members for a lock and its release, with TLS and logins.

Counts show changes that are far smaller than the noise of a clock, even on a busy machine. They
omit the kernel's instructions, the misses of caches and the flushes of the stored state, so confirm
a sum of gains with paired rounds. It needs valgrind, the Python package h2, and a program that is
linked dynamically and has its symbols. The cases:

  sessions      256 sessions on all members, each with its own connection, at full speed
  lock-service  64 callers of etcd's Lock service, on one connection to the leader
  steady        64 sessions on all members, which take one lock in each millisecond
"""

import argparse
import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import callgrind
import stepped
from connection import Connection
from members import ROOT, Cluster
from paired import head, row
from secure import PREFIX
from stepped import Stepper
from usage import allow_connections

# isort: split
# The module `connection` has put the library on the path.
from holdfast_client import _codec, _messages

COLUMNS = ("instructions", "allocations", "polls", "system calls")
MOST_SESSIONS = 256
# No renewal is needed, however slowly the members start.
TTL_SECONDS = 3600
# An answer needs three passes through the members. After this many it waits for a timer, so each
# further pass takes a millisecond.
TIMELESS_PASSES = 6
MOST_PASSES = 100
NOTICE_MICROS = 25_000


@dataclass(frozen=True)
class LockRequest:
    name: Annotated[bytes, 1] = b""
    lease: Annotated[int, 2] = 0


@dataclass(frozen=True)
class LockResponse:
    key: Annotated[bytes, 2] = b""


@dataclass(frozen=True)
class UnlockRequest:
    key: Annotated[bytes, 1] = b""


def answers(stepper: Stepper, streams: Sequence[tuple[Connection, int]]) -> list[bytes]:
    """Sends what is queued, and runs the members until each stream has a message."""
    found: list[bytes | None] = [None] * len(streams)
    for connection, _ in streams:
        connection.flush()
    for passes in range(MOST_PASSES):
        for number, (connection, stream) in enumerate(streams):
            if found[number] is None:
                found[number] = connection.take(stream)
        if None not in found:
            return [it for it in found if it is not None]
        if passes >= TIMELESS_PASSES:
            stepper.advance(1000)
        stepper.run_each()
    raise TimeoutError(f"{found.count(None)} answers are missing")


class Session:
    def __init__(self, cluster: Cluster, case: str, number: int) -> None:
        connection = Connection(cluster, number % len(cluster.pids))
        self.stream = connection, connection.open("/holdfast.v1.Locks/Session")
        self.want = _messages.Want(f"{PREFIX}{case}/{number}".encode(), 1, 1)
        self.request = 0
        self.send(_messages.Open("bench", TTL_SECONDS))
        require(connection.wait(self.stream[1]), _messages.Attached)

    def send(self, *requests: _messages.Request) -> None:
        connection, stream = self.stream
        connection.send(stream, *map(_messages.encode_request, requests))

    def enter(self) -> _messages.Enter:
        self.request += 1
        return _messages.Enter(self.request, (self.want,))

    def leave(self) -> _messages.Leave:
        return _messages.Leave(self.request)


def require(answer: bytes, *kinds: type) -> None:
    if not isinstance(message := _messages.decode_response(answer), kinds):
        raise RuntimeError(f"a session has received {message}")


def await_all(stepper: Stepper, sessions: Sequence[Session], *kinds: type) -> None:
    for answer in answers(stepper, [it.stream for it in sessions]):
        require(answer, *kinds)


# Takes and releases locks, and returns how many.
Step = Callable[[Stepper], int]


def sessions(cluster: Cluster) -> Step:
    """As in `holdfast bench`, a client asks again without waiting for its release."""
    clients = [Session(cluster, "fast", number) for number in range(MOST_SESSIONS)]
    for client in clients:
        client.send(client.enter())
        require(client.stream[0].wait(client.stream[1]), _messages.Granted)

    def step(stepper: Stepper) -> int:
        for client in clients:
            client.send(client.leave(), client.enter())
        for _ in range(2):
            await_all(stepper, clients, _messages.Left, _messages.Granted)
        return len(clients)

    return step


def steady(cluster: Cluster) -> Step:
    clients = [Session(cluster, "slow", number) for number in range(64)]

    def step(stepper: Stepper) -> int:
        client = clients.pop(0)
        client.send(client.enter())
        await_all(stepper, [client], _messages.Granted)
        client.send(client.leave())
        await_all(stepper, [client], _messages.Left)
        clients.append(client)
        return 1

    return step


def lock_service(cluster: Cluster) -> Step:
    connection, requests = Connection(cluster, cluster.leader()), []
    grant = _messages.LeaseGrantRequest(TTL_SECONDS)
    for number in range(64):
        granted = connection.wait(connection.call("/etcdserverpb.Lease/LeaseGrant", grant))
        lease = _codec.decode(_messages.LeaseResponse, granted).id
        requests.append(LockRequest(f"{PREFIX}lock/{number}".encode(), lease))

    def call_all(stepper: Stepper, method: str, messages: Sequence[object]) -> list[bytes]:
        calls = [connection.call(f"/v3lockpb.Lock/{method}", it) for it in messages]
        return answers(stepper, [(connection, it) for it in calls])

    def step(stepper: Stepper) -> int:
        locks = [_codec.decode(LockResponse, it) for it in call_all(stepper, "Lock", requests)]
        return len(call_all(stepper, "Unlock", [UnlockRequest(it.key) for it in locks]))

    return step


@dataclass(frozen=True)
class Case:
    prepare: Callable[[Cluster], Step]
    # By which the clock advances. At full speed, this is about what two cores reach.
    micros_per_lock: int
    # The first let tables grow, and are not counted.
    first_steps: int
    steps: int


CASES = {
    "sessions": Case(sessions, 150, 2, 8),
    "lock-service": Case(lock_service, 150, 4, 24),
    "steady": Case(steady, 1000, 32, 128),
}


def run(stepper: Stepper, case: Case, step: Step, times: int) -> int:
    total = 0
    for _ in range(times):
        locks = step(stepper)
        stepper.advance(locks * case.micros_per_lock)
        total += locks
    # The followers apply the last entries only when a timer has sent them the commit index.
    stepper.advance(NOTICE_MICROS)
    for _ in range(TIMELESS_PASSES):
        stepper.run_each()
    return total


def measure(program: Path, folder: Path) -> Iterator[tuple[str, int, dict[str, Path]]]:
    """Yields each case with its number of locks, and the profile of each member.

    They share a cluster, because a start under valgrind takes longer than a case.
    """
    with stepped.started(program, folder) as (cluster, clocks):
        steps = {name: case.prepare(cluster) for name, case in CASES.items()}
        stepper = Stepper(cluster, clocks)
        for name, case in CASES.items():
            run(stepper, case, steps[name], case.first_steps)
        stepper.tell_valgrind("instrumentation", "on")
        for dump, (name, case) in enumerate(CASES.items(), 1):
            locks = run(stepper, case, steps[name], case.steps)
            stepper.tell_valgrind("dump")
            profiles = {
                "leader" if member == stepper.leader else f"m{member}": folder / f"{pid}.{dump}"
                for member, pid in cluster.pids.items()
            }
            yield name, locks, profiles


def cells(counts: Counter[str], locks: int) -> list[str]:
    each = [counts[it] / locks for it in COLUMNS]
    return [f"{it:,.{0 if it >= 1000 else 1}f}" if it else "?" for it in each]


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(
        "benches/report counts",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    option = parser.add_argument
    option("--holdfast", type=Path, default=ROOT / "target/release/holdfast", help="the program")
    option("--profiles", type=Path, help="keep them in this folder, for `callgrind_annotate`")
    options = parser.parse_args(arguments)
    if not shutil.which("valgrind"):
        parser.error("there is no valgrind: install Debian's package of that name")
    allow_connections(MOST_SESSIONS)
    print(head("for one lock", *COLUMNS, "instructions of the leader"), flush=True)
    with TemporaryDirectory(prefix="holdfast-counts-") as folder:
        for name, locks, profiles in measure(options.holdfast, Path(folder)):
            counts = {member: callgrind.counts(it.read_text()) for member, it in profiles.items()}
            if options.profiles:
                options.profiles.mkdir(parents=True, exist_ok=True)
                for member, profile in profiles.items():
                    shutil.copy(profile, options.profiles / f"{name}.{member}")
            total = cells(sum(counts.values(), Counter()), locks)
            print(row(name, *total, cells(counts["leader"], locks)[0]), flush=True)
