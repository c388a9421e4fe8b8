"""A close lets running jobs finish during its drain, and ends all else at once."""

import json
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest

from cluster import Cluster
from drivers import Call, Driver, lock
from inbox import eventually
from test_once import completes, once, working

pytestmark = pytest.mark.xdist_group("drain")

# Seconds. No test waits for the end of the long drain.
LONG_DRAIN = 600
SHORT_DRAIN = 1
SHORT_TTL = 12


@pytest.fixture(scope="module")
def member() -> Iterator[Cluster]:
    with Cluster(members=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def rival(member: Cluster) -> Driver:
    return member.connect("threads")


@pytest.fixture
def name() -> str:
    return uuid4().hex


def begin_drain(driver: Driver, held: str, seconds: float | None = LONG_DRAIN) -> Call:
    """Returns the close when it has ended a wait for the lock `held`. None is a plain close."""
    waiter = driver.acquire(lock(held))
    closing = driver.start("close") if seconds is None else driver.start("close", drain=seconds)
    waiter.fails("closed")
    return closing


def record(rival: Driver, name: str) -> Any:
    return json.loads(rival.run("get", key=f"{name}.once/1")["value"] or "null")


def test_jobs_finish_while_waits_and_leaderships_end(
    member: Cluster, rival: Driver, client: str, name: str
) -> None:
    driver = member.connect(client)
    held, job = driver.hold(lock(f"{name}-lock")), working(once(driver, "1", name))
    leader = driver.start("lead", name=f"{name}-election", value="first")
    leader.granted()
    successor = rival.start("lead", name=f"{name}-election", value="second")
    standby = once(driver, "2", name)
    member.await_places(name, 2)

    closing = begin_drain(driver, f"{name}-lock")
    standby.fails("closed")
    leader.fails("closed")
    successor.granted()
    member.await_places(name, 1)
    driver.acquire(lock(f"{name}-free")).fails("closed")
    once(driver, "1", f"{name}-free").fails("closed")
    driver.start("lead", name=f"{name}-free", value="late").fails("closed")

    held.guard("put", key=name, value="written").succeeds()
    held.release().succeeds()
    rival.hold(lock(f"{name}-lock"))
    assert not closing.seen("done")
    completes(job)
    closing.succeeds()
    assert record(rival, name)["state"] == "succeeded"
    assert not held.seen("cancelled") + job.seen("cancelled") + member.places(name)


def test_a_job_is_renewed_for_longer_than_its_ttl(
    member: Cluster, rival: Driver, client: str, name: str
) -> None:
    driver = member.connect(client, ttl=SHORT_TTL)
    job = working(once(driver, "1", name))
    closing = begin_drain(driver, name)
    rival.acquire(lock(name), wait=SHORT_TTL + 1).fails("busy")
    completes(job)
    closing.succeeds()


def test_a_plain_close_waits_for_once_and_then_stops_other_work(
    member: Cluster, rival: Driver, client: str, name: str
) -> None:
    driver = member.connect(client)
    endless = driver.hold(lock(f"{name}-endless"))
    job = working(once(driver, "1", name, then=f"{name}-inner"))
    leader = driver.start("lead", name=f"{name}-election", value="first")
    leader.granted()
    closing = begin_drain(driver, name, None)
    leader.next("cancelled")
    completes(job)
    # The job could have run inside that lock.
    assert endless.next("cancelled")["at"] >= job.seen("stopped")[0]["at"]
    closing.succeeds()
    assert record(rival, name)["state"] == "succeeded"


@pytest.mark.parametrize("end", ["time", "default", "close"])
def test_the_end_of_a_drain_stops_the_work_which_is_no_success(
    member: Cluster, rival: Driver, client: str, name: str, end: str
) -> None:
    driver = member.connect(client)
    job = working(once(driver, "1", name))
    closing = begin_drain(driver, name, {"time": SHORT_DRAIN, "close": LONG_DRAIN}.get(end))
    if end == "close":
        driver.run("close", drain=0)
    job.next("cancelled")
    job.fails("closed", "lost")
    closing.succeeds()
    assert record(rival, name)["state"] == "failed"
    assert not member.places(name)


def test_a_failure_begins_no_further_attempt(
    member: Cluster, rival: Driver, client: str, name: str
) -> None:
    driver = member.connect(client)
    pausing = working(once(driver, "1", f"{name}-pausing", retry_pause=600, fail=True)).release()
    eventually("it pauses", lambda: record(rival, f"{name}-pausing")["state"] == "failed")
    failing = working(once(driver, "1", name, retry_pause=0.01, fail=True))
    closing = begin_drain(driver, name)
    pausing.fails("other", "closed")
    failing.release().fails("other", "closed")
    closing.succeeds()
    assert (record(rival, name)["state"], record(rival, name)["attempt"]) == ("failed", 1)


def test_the_locks_that_a_job_requests_proceed(
    member: Cluster, rival: Driver, client: str, name: str
) -> None:
    driver, inner = member.connect(client), f"{name}-inner"
    obstacle = rival.hold(lock(inner))
    early = driver.hold(lock(f"{name}-early"), then=inner).release()
    member.await_places(inner, 2)
    late = working(once(driver, "1", name, then=inner))
    closing = begin_drain(driver, name)
    late.release()
    member.await_places(inner, 3)
    obstacle.release()
    for call in (early, late, closing):
        call.succeeds()
    assert record(rival, name)["state"] == "succeeded"


def test_a_failure_inside_a_job_begins_no_further_attempt(
    member: Cluster, rival: Driver, client: str, name: str
) -> None:
    driver, early, late = member.connect(client), f"{name}-early", f"{name}-late"
    pausing = driver.hold(lock(f"{name}-pausing"), then_once=early).release()
    eventually("it pauses", lambda: (record(rival, early) or {}).get("state") == "failed")
    failing = driver.hold(lock(name), then_once=late)
    closing = begin_drain(driver, name)
    pausing.fails("other", "closed")
    failing.release().fails("other", "closed")
    closing.succeeds()
    for nested in (early, late):
        assert (record(rival, nested)["state"], record(rival, nested)["attempt"]) == ("failed", 1)


def test_a_drain_without_jobs_ends_at_once(member: Cluster, client: str, name: str) -> None:
    driver = member.connect(client)
    leader = driver.start("lead", name=name, value="leader")
    leader.granted()
    driver.run("close", drain=LONG_DRAIN)
    leader.fails("closed")
    assert not member.places(name)
    member.connect(client).run("close", drain=LONG_DRAIN)


def test_a_negative_drain_closes_nothing(member: Cluster, client: str, name: str) -> None:
    if client == "rust":
        pytest.skip("a Duration cannot be negative")
    driver = member.connect(client)
    driver.start("close", drain=-1).fails("invalid")
    driver.hold(lock(name)).release().succeeds()


def test_shards_and_groups_end_at_once(member: Cluster, client: str, name: str) -> None:
    driver = member.connect(client)
    held = driver.hold(lock(name))
    shards = driver.start("shards", name=f"{name}-shards", member="a", count=1)
    group = driver.start("group", name=f"{name}-group", member="a")
    shards.granted()
    group.next("members")
    closing = begin_drain(driver, name)
    for call in (shards, group):
        call.fails("closed")
    for place in ("shards/workers", "shards/shard-0", "group/members"):
        member.await_places(f"{name}-{place}", 0)
    held.release().succeeds()
    closing.succeeds()
