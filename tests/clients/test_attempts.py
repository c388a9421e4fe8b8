"""The specified results and retries of `once`, alike in the command and in every library."""

import json
import time
from collections.abc import Callable, Iterator
from functools import cache, partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from cluster import Cluster
from drivers import CLIENTS, PROGRAM, Driver
from inbox import PATIENCE, eventually

pytestmark = pytest.mark.xdist_group("attempts")

KINDS = [*CLIENTS, "command"]
# Seconds. No test outlasts the second.
SHORT, ENDLESS = 0.05, 3000
ALWAYS = 1000
# Like the drivers' work, it ends in its usual way when it is told to stop.
JOB = """code=$((HOLDFAST_ONCE_ATTEMPT < $1 ? 3 : 0))
trap 'exit $code' TERM
echo $HOLDFAST_ONCE_ATTEMPT
until [ -e "$0" ]; do sleep 0.1; done
rm "$0"; exit $code"""


class Command:
    """A call whose work fails in the attempts before `fail_until`."""

    def __init__(
        self, job: "Job", run: str, fail_until: int = 0, unlimited: bool = False, **seconds: float
    ) -> None:
        self._gate = job.folder / uuid4().hex
        flags = [f"--{name.replace('_', '-')}={value}s" for name, value in seconds.items()]
        flags += ["--attempts=unlimited"] * unlimited
        script = ["sh", "-c", JOB, self._gate, str(fail_until)]
        words = ["lock", job.name, "--once", run, *flags, "--", *script]
        self._process = job.cluster.spawn(PROGRAM, *words)

    def begins(self, attempt: int) -> None:
        assert self._process.stdout.readline() == f"{attempt}\n"

    def finish(self) -> None:
        self._gate.touch()

    def stop(self) -> None:
        self._process.terminate()

    close = stop

    def end(self) -> str:
        """No further work may begin."""
        assert not self._process.stdout.readline()
        ends = {0: "done", 3: "failed", 74: "lost", 75: "busy", 143: "cancelled"}
        return ends[self._process.wait(PATIENCE.get())]


class Library:
    """As `Command`."""

    def __init__(self, job: "Job", run: str, **options: Any) -> None:
        self._call = job.driver().start("once", name=job.name, run=run, **options)

    def begins(self, attempt: int) -> None:
        assert self._call.granted()["attempt"] == attempt

    def finish(self) -> None:
        self._call.release()

    def stop(self) -> None:
        # A thread cannot be cancelled. callers/once.py interrupts one with a signal.
        if self._call.driver.client == "threads":
            self.close()
        else:
            self._call.cancel()

    def close(self) -> None:
        self._call.driver.start("close", drain=0)

    def end(self) -> str:
        done = self._call.next("granted", "done")
        assert done["event"] == "done"
        if done.get("message") == "the work has failed":
            return "failed"
        return str(done.get("error", "done"))


class Job:
    """A new name, with callers of one kind."""

    def __init__(self, cluster: Cluster, folder: Path, kind: str) -> None:
        self.cluster, self.folder, self.name = cluster, folder, uuid4().hex
        self.driver: Callable[[], Driver] = cache(lambda: cluster.connect(kind))
        self._caller = Command if kind == "command" else Library

    def call(self, run: str = "1", **options: Any) -> Command | Library:
        return self._caller(self, run, **options)

    def record(self) -> tuple[str, int]:
        record = json.loads(
            self.cluster.etcdctl("get", f"{self.name}.once/1", "--print-value-only")
        )
        return record["state"], record["attempt"]

    def await_places(self, count: int) -> None:
        self.cluster.await_places(self.name, count)


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with Cluster(members=1) as cluster:
        yield cluster


@pytest.fixture(params=KINDS)
def job(request: pytest.FixtureRequest, shared: Cluster, tmp_path: Path) -> Iterator[Job]:
    job = Job(shared, tmp_path, request.param)
    yield job
    if request.param in CLIENTS:
        job.driver().kill()


def works(caller: Command | Library, *attempts: int) -> None:
    for attempt in attempts:
        caller.begins(attempt)
        caller.finish()


@pytest.mark.parametrize(
    ("fail_until", "event", "record"),
    [
        (0, "finish", ("succeeded", 1)),
        (ALWAYS, "finish", ("failed", 3)),
        *((it, event, ("failed", 1)) for it in (0, ALWAYS) for event in ("stop", "close")),
        *((it, "loss", ("started", 1)) for it in (0, ALWAYS)),
    ],
)
def test_the_table_of_results(
    job: Job, fail_until: int, event: str, record: tuple[str, int]
) -> None:
    caller = job.call(fail_until=fail_until, retry_pause=SHORT)
    state, attempts = record
    works(caller, *range(1, attempts))
    caller.begins(attempts)
    if event == "loss":
        job.cluster.etcdctl("del", "--prefix", f"{job.name}/")
    else:
        getattr(caller, event)()
    assert (caller.end() == "done") == (state == "succeeded")
    job.await_places(0)
    assert job.record() == record


def test_only_an_id_that_has_succeeded_needs_no_lock(job: Job) -> None:
    for run, fail_until in (("done", 0), ("failed", ALWAYS)):
        caller = job.call(run, fail_until=fail_until)
        works(caller, 1)
        assert caller.end() == run
    job.cluster.etcdctl("put", f"{job.name}.once/spent", '{"state":"started","attempt":3}')
    holder = job.call("long")
    holder.begins(1)
    assert [job.call("done", wait=wait).end() for wait in (0, ENDLESS)] == ["done"] * 2
    assert [job.call(run, wait=0).end() for run in ("failed", "spent", "long")] == ["busy"] * 3
    holder.finish()
    assert holder.end() == "done"


def test_a_single_caller_outlasts_its_failures(job: Job) -> None:
    caller = job.call(fail_until=5, unlimited=True, retry_pause=SHORT)
    works(caller, 1, 2, 3, 4, 5)
    assert (caller.end(), job.record()) == ("done", ("succeeded", 5))


@pytest.mark.parametrize(("fail_until", "end"), [(0, "done"), (ALWAYS, "failed")])
def test_a_broken_caller_queues_behind_its_reserve(job: Job, fail_until: int, end: str) -> None:
    job.cluster.etcdctl("put", f"{job.name}.once/1", '{"state":"failed","attempt":1}')
    broken = job.call(fail_until=ALWAYS, retry_pause=SHORT)
    broken.begins(2)
    # No pause follows the last attempt.
    reserve = job.call(fail_until=fail_until, retry_pause=ENDLESS)
    job.await_places(2)
    broken.finish()
    works(reserve, 3)
    assert (reserve.end(), broken.end()) == (end, end)


@pytest.mark.parametrize("event", ["stop", "close"])
def test_the_pause_keeps_the_lock_until_the_call_is_stopped(job: Job, event: str) -> None:
    caller = job.call(fail_until=ALWAYS, retry_pause=ENDLESS)
    works(caller, 1)
    eventually("the failure is recorded", lambda: job.record() == ("failed", 1))
    assert job.call(wait=0).end() == "busy"
    getattr(caller, event)()
    assert caller.end() in ("cancelled", "failed")
    job.await_places(0)
    assert job.record() == ("failed", 1)


def test_no_attempt_follows_the_end_of_the_wait(job: Job) -> None:
    caller = job.call(fail_until=ALWAYS, unlimited=True, retry_pause=ENDLESS, wait=0)
    works(caller, 1)
    assert caller.end() == "failed"


def test_a_result_outlasts_an_outage_of_more_than_the_ttl(single: Cluster, tmp_path: Path) -> None:
    ttl = 15
    jobs = [Job(single, tmp_path, kind) for kind in KINDS]
    for job, client in zip(jobs, CLIENTS, strict=False):
        job.driver = cache(partial(single.connect, client, ttl=ttl))
    callers = [job.call(retention=ENDLESS) for job in jobs[:-1]] + [jobs[-1].call(ttl=ttl)]
    for caller in callers:
        caller.begins(1)
    single.do("kill", member=0)
    for caller in callers:
        caller.finish()
    time.sleep(ttl + 1)
    single.do("spawn", member=0)
    assert [it.end() for it in callers] == ["done"] * len(KINDS)
    assert {it.record() for it in jobs} == {("succeeded", 1)}
