"""Three real members under valgrind, of which only one runs at a time, on a clock that we set.

A member runs until all its threads sleep, and then the next one does. So each finds all its input
at once, and its batches do not depend on the speed of the machine.
"""

import itertools
import mmap
import os
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import callgrind
from members import PATIENCE_SECONDS, Cluster, until
from secure import FLAGS, PREFIX

# The same as in stepped_clock.rs.
SLICE_SECONDS = 0.01
CLOCKS = 8
STEPPED_CLOCKS = (time.CLOCK_REALTIME, time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME)
POLL_SECONDS = 0.001


class Stepper:
    """Stops the members and their clock."""

    def __init__(self, cluster: Cluster, clocks: memoryview) -> None:
        self._clocks = clocks
        self._pids = cluster.pids
        self.leader = cluster.leader()
        for pid in self._pids.values():
            os.kill(pid, signal.SIGSTOP)
        for clock in STEPPED_CLOCKS:
            clocks[clock] = time.clock_gettime_ns(clock)

    def advance(self, micros: int) -> None:
        self._tick(micros)
        # Each wait of a member now reads the clock as soon as that member runs.
        time.sleep(SLICE_SECONDS)

    def run_each(self) -> None:
        """Runs the followers, and then the leader."""
        for member in sorted(self._pids, key=lambda it: it == self.leader):
            # Raft tells its messages apart by their times.
            self._tick(1)
            with self._running(member):
                pass

    def tell_valgrind(self, *command: str) -> None:
        for member, pid in self._pids.items():
            with self._running(member):
                vgdb = ["vgdb", f"--pid={pid}", *command]
                subprocess.run(vgdb, check=True, capture_output=True, timeout=PATIENCE_SECONDS)

    def _tick(self, micros: int) -> None:
        for clock in STEPPED_CLOCKS:
            self._clocks[clock] += micros * 1000

    @contextmanager
    def _running(self, member: int) -> Iterator[None]:
        pid = self._pids[member]
        os.kill(pid, signal.SIGCONT)
        yield
        wait_until_asleep(pid)
        os.kill(pid, signal.SIGSTOP)


def wait_until_asleep(pid: int) -> None:
    """Looks twice, because a thread can wake one that was already seen."""
    deadline, before = time.monotonic() + PATIENCE_SECONDS, None
    while (now := sleeping_threads(pid)) is None or now != before:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the member with the pid {pid} does not come to rest")
        before = now
        time.sleep(POLL_SECONDS if now is None else 0)


def sleeping_threads(pid: int) -> list[str] | None:
    """How long and how often each thread has run, unless one does not sleep."""
    found = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        # The thread may have ended.
        with suppress(FileNotFoundError, ProcessLookupError):
            state = (task / "stat").read_text().rpartition(")")[2].split()[0]
            if state == "Z":
                raise RuntimeError(f"the member with the pid {pid} has ended")
            if state != "S":
                return None
            found.append((task / "schedstat").read_text())
    return found


def valgrind_command(folder: Path) -> list[str]:
    """It counts nothing until we ask for that."""
    library, source = folder / "stepped_clock.so", Path(__file__).with_name("stepped_clock.rs")
    build = ["rustc", "--edition=2024", "--crate-type=cdylib", "-O", "-o", library, source]
    subprocess.run(list(map(str, build)), check=True)
    return [
        *("env", f"LD_PRELOAD={library}", f"STEPPED_CLOCK={folder / 'clocks'}"),
        *("valgrind", "--tool=callgrind", "--instr-atstart=no", "--fair-sched=yes"),
        *(f"--callgrind-out-file={folder}/%p", *callgrind.OPTIONS),
    ]


def is_healthy(cluster: Cluster, member: int) -> bool:
    # This raises if the member has ended, which no wait would cure.
    sleeping_threads(cluster.pids[member])
    return bool(cluster.get(member, "/health"))


def write_script(script: Path, *command: str) -> None:
    script.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    script.chmod(0o755)


@contextmanager
def started(program: Path, folder: Path) -> Iterator[tuple[Cluster, memoryview]]:
    """A cluster from `holdfast init`, still in real time, and its clocks for a `Stepper`.

    The dumps of valgrind go to the files PID.1, PID.2 and so on in the folder.
    """
    (folder / "clocks").write_bytes(bytes(8 * CLOCKS))
    with (folder / "clocks").open("r+b") as file, Cluster(program) as cluster:
        # A first start under valgrind would take longer than the harness waits.
        script, path = folder / "member", str(program.resolve())
        write_script(script, path)
        cluster.do("start", members=3, program=str(script), flags=FLAGS, init=[PREFIX])
        cluster.wait_for_version()
        write_script(script, *valgrind_command(folder), path)
        for request, member in itertools.product(("kill", "spawn"), cluster.pids):
            cluster.do(request, member=member)
        until("all are healthy", lambda: all(is_healthy(cluster, it) for it in cluster.pids))
        yield cluster, memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
