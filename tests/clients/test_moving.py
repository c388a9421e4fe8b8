"""A fleet under load moves its lock as the manual says, while holders are killed.

Each job also takes a file lock, which the kernel frees at a kill. A job that cannot has overlapped.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import ETCDCTL, Cluster
from drivers import PROGRAM, ROOT
from inbox import PATIENCE, Inbox, eventually
from postgres import postgres
from servers import redis_server
from test_manual import SOURCE, blocks

pytestmark = pytest.mark.manual

PAGE = ROOT / "docs/operate/move-locks.md"
# Seconds. The old lock of a killed holder ends first, which is the dangerous order.
TTL, REDIS_TIMEOUT = 12, 6
REDIS, BOTH, HOLDFAST, ADVISORY_AND_HOLDFAST = (
    it.replace("timeout=60", f"timeout={REDIS_TIMEOUT}") for it in blocks("python", PAGE)
)
WORKERS = 3
JOBS = 3
# It ends within the timeout of the old lock.
LONG_WORK = f"work({REDIS_TIMEOUT - 2})"

WORK = """
import fcntl, os, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGUSR1])
def work(seconds=0.1):
    with open(os.environ["WITNESS"], "w") as witness:
        try:
            fcntl.flock(witness, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print("overlap", flush=True)
        if signal.SIGUSR1 in signal.sigpending():
            print("killed", flush=True)
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(seconds)
    print("done", flush=True)
"""
WORKER = f"""{WORK}
import holdfast_client
with holdfast_client.connect(ttl=int(os.environ['TTL'])) as hf:
    SETUP
    while signal.SIGTERM not in signal.sigpending():
RELEASE
        time.sleep(0.2)
"""


class Fleet:
    """Workers that run one job after another. SIGTERM ends one between two jobs."""

    def __init__(self, cluster: Cluster, folder: Path, setup: str, **variables: str) -> None:
        self._cluster, self._setup = cluster, setup
        self._variables = {"WITNESS": str(folder / "witness"), **SOURCE, **variables}
        self._lines: Inbox[tuple[int, str]] = Inbox()
        self.workers: list[subprocess.Popen[str]] = []

    def start(self, release: str, ttl: int = TTL) -> None:
        code = WORKER.replace("SETUP", self._setup)
        code = code.replace("RELEASE", textwrap.indent(release, " " * 8))
        worker = self._cluster.spawn(sys.executable, "-c", code, TTL=str(ttl), **self._variables)
        self.workers.append(worker)
        threading.Thread(target=self._read, args=(worker,), daemon=True).start()

    def _read(self, worker: "subprocess.Popen[str]") -> None:
        assert worker.stdout
        for line in worker.stdout:
            self._lines.put((worker.pid, line.strip()))

    def await_jobs(self) -> None:
        """Waits until each worker has done some more jobs."""
        seen = len(self._lines.history())

        def all_have_worked() -> bool:
            lines = self._lines.history()[seen:]
            return all(lines.count((worker.pid, "done")) >= JOBS for worker in self.workers)

        eventually("each worker does jobs", all_have_worked)

    def kill_the_newest_in_a_job(self) -> None:
        worker = self.workers.pop()
        worker.send_signal(signal.SIGUSR1)
        self._lines.take("a holder is killed", lambda it: it == (worker.pid, "killed"))

    def replace_the_oldest(self, release: str) -> None:
        self.start(release)
        worker = self.workers.pop(0)
        worker.terminate()
        assert worker.wait(PATIENCE.get()) == 0
        self.await_jobs()

    def roll_out(self, release: str) -> None:
        for replaced in range(WORKERS):
            self.replace_the_oldest(release)
            if replaced == 1:
                # Workers of both releases see this kill.
                self.kill_the_newest_in_a_job()
                self.start(release)
                self.await_jobs()

    def overlaps(self) -> int:
        return sum(line == "overlap" for _, line in self._lines.history())

    def await_overlap(self) -> None:
        self._lines.take("two jobs overlap", lambda it: it[1] == "overlap")


@pytest.fixture
def on_redis(single: Cluster, tmp_path: Path) -> Iterator[Fleet]:
    with redis_server() as port:
        setup = f"import redis; redis = redis.Redis('127.0.0.1', {port})"
        yield Fleet(single, tmp_path, setup)


def move(fleet: Fleet, today: str, *releases: str) -> None:
    for _ in range(WORKERS):
        fleet.start(today)
    fleet.await_jobs()
    for release in releases:
        fleet.roll_out(release)
    assert fleet.overlaps() == 0


def test_a_move_from_redis_has_no_overlap(on_redis: Fleet) -> None:
    move(on_redis, REDIS, BOTH, HOLDFAST)


def test_a_move_from_advisory_locks_has_no_overlap(single: Cluster, tmp_path: Path) -> None:
    today = re.sub(r'hf\.lock\("report"\) as held, |.*held\.check.*\n', "", ADVISORY_AND_HOLDFAST)
    with postgres() as variables:
        setup = "import psycopg; db = psycopg.connect(autocommit=True)"
        move(Fleet(single, tmp_path, setup, **variables), today, ADVISORY_AND_HOLDFAST, HOLDFAST)


def test_a_move_in_one_release_overlaps(on_redis: Fleet) -> None:
    on_redis.start(REDIS)
    on_redis.start(HOLDFAST)
    on_redis.await_overlap()


def test_with_the_old_lock_outside_a_killed_holder_causes_an_overlap(
    single: Cluster, on_redis: Fleet
) -> None:
    swapped = re.sub(r"with (.* as held), (.*):", r"with \2, \1:", BOTH)
    assert swapped != BOTH
    on_redis.start(swapped, ttl=4 * REDIS_TIMEOUT)
    on_redis.await_jobs()
    on_redis.kill_the_newest_in_a_job()
    # The next worker gets the old lock, which expires while it waits for the dead holder's TTL.
    on_redis.start(swapped.replace("work()", LONG_WORK))
    single.await_places("report", 2)
    on_redis.start(REDIS.replace("work()", LONG_WORK))
    on_redis.await_overlap()


def test_the_command_for_etcd_holds_both_locks(single: Cluster, tmp_path: Path) -> None:
    (command,) = blocks("sh", PAGE)
    (tmp_path / "holdfast").symlink_to(PROGRAM)
    (tmp_path / "etcdctl").symlink_to(shutil.which(ETCDCTL) or ETCDCTL)
    (tmp_path / "report").write_text("#!/bin/sh\necho working\nexec sleep 600\n")
    (tmp_path / "report").chmod(0o755)
    with Cluster(members=1, flags=[], program=os.environ["ETCD"]) as old:
        script = f"cd {tmp_path}; PATH=$PWD:$PATH; {command}"
        job = single.spawn("bash", "-c", script, OLD=old.endpoints[0], NEW=single.endpoints[0])
        assert job.stdout
        assert job.stdout.readline() == "working\n"
        assert [len(cluster.places("report")) for cluster in (old, single)] == [1, 1]
