"""A wait names its obstacle: when it runs out, and in the log after 30 s."""

import re
from collections.abc import Iterator

import grpc
import pytest

import test_drain
from cluster import Cluster
from drivers import CLIENTS, Call, Driver, lock, semaphore
from inbox import now
from scene import Scene
from scripted import HOLDER, Status
from test_once import once

member, rival, name = test_drain.member, test_drain.rival, test_drain.name
on_shared_member = pytest.mark.xdist_group("long-waits")

# Seconds. The wait leaves a busy machine time for the lookup.
WAIT = 4
WARNING_AFTER = 30
MOST_READS_A_SECOND = 16


def names_holder(text: str, held: Call) -> bool:
    return held.driver.client in text and bool(re.search(rf"token\W+{held.token}\b", text))


@on_shared_member
def test_a_wait_that_runs_out_names_the_holder(
    member: Cluster, rival: Driver, client: str, name: str
) -> None:
    driver = member.connect(client)
    held, permit = rival.hold(lock(name)), rival.hold(semaphore(f"{name}-permits", 2, 2))
    calls = [
        (driver.acquire(lock(name), wait=0), held),
        (driver.acquire(lock(name), wait=WAIT), held),
        (once(driver, "1", name, wait=WAIT), held),
        (driver.acquire(semaphore(f"{name}-permits", 2), wait=WAIT), permit),
    ]
    for call, holder in calls:
        message = call.fails("busy")["message"]
        assert name in message
        assert names_holder(message, holder)


@on_shared_member
def test_a_request_for_several_names_reports_the_one_that_it_lacks(
    member: Cluster, rival: Driver, client: str, name: str
) -> None:
    held = rival.hold(lock(f"{name}-b"))
    call = member.connect(client).acquire(lock(f"{name}-a"), lock(f"{name}-b"), wait=WAIT)
    assert names_holder(call.fails("busy")["message"], held)


@on_shared_member
def test_two_warnings_show_a_deadlock_and_standbys_log_none(member: Cluster, name: str) -> None:
    """The clients share the 30 s."""
    began, deadlocks = now(), []
    for driver in member.connect_all():
        a, b = (f"{name}-{driver.client}-{it}" for it in "ab")
        holders = {a: driver.hold(lock(a), then=b), b: driver.hold(lock(b), then=a)}
        # These wait for longer than the two that follow.
        once(driver, "1", a)
        driver.start("lead", name=a, value="standby")
        member.await_places(a, 3)
        for held in holders.values():
            held.release()
        deadlocks.append((driver, holders))
    assert len(deadlocks) == len(CLIENTS)

    for driver, holders in deadlocks:
        warnings = [driver.log.next("waiting") for _ in holders]
        assert all(it["at"] >= began + WARNING_AFTER for it in warnings)
        for wanted, holder in holders.items():
            (own,) = holders.keys() - {wanted}
            (text,) = [it["text"] for it in warnings if names_holder(it["text"], holder)]
            assert text.index(wanted) < text.index(own)
    for driver, holders in deadlocks:
        assert len(driver.log.seen("waiting")) == len(holders)


def queue_up(scene: Scene, names: list[str], wait: float) -> list[Call]:
    calls = [scene.driver.acquire(lock(it), wait=wait) for it in names]
    for token, _ in enumerate(names, start=2):
        scene.stream.send("queued", id=scene.stream.expect("enter").id, token=token)
    return calls


@pytest.fixture
def slow_scene(client: str) -> Iterator[Scene]:
    """Unlike `scene`, it does not mark its tests as quick. They wait in real time."""
    with Scene(client) as scene:
        scene.connect()
        yield scene


def test_a_lookup_that_fails_or_hangs_changes_only_the_text(slow_scene: Scene) -> None:
    scene = slow_scene
    scene.server.lookup_status = Status(grpc.StatusCode.PERMISSION_DENIED)
    (denied,) = queue_up(scene, ["denied"], WAIT)
    scene.server.lookups.take("the lookup that is denied")
    assert "unknown" in denied.fails("busy")["message"]
    scene.server.answers_lookups.clear()
    (unanswered,) = queue_up(scene, ["unanswered"], WAIT)
    scene.server.lookups.take("the lookup that hangs", b"unanswered".__eq__)
    assert "unknown" in unanswered.fails("busy")["message"]


# Without a free processor, a thousand threads pass the GIL on for longer than a lookup may take.
@pytest.mark.alone
@pytest.mark.parametrize("names", [1, 1000])
def test_a_thousand_waits_cost_a_few_reads(slow_scene: Scene, names: int) -> None:
    began = now()
    calls = queue_up(slow_scene, [f"name-{it % names}" for it in range(1000)], 5 * WAIT)
    # The waits end as close together as they have begun.
    seconds = now() - began + 2
    texts = [call.fails("busy")["message"] for call in calls]
    reads = len(slow_scene.server.lookups.history())
    assert 1 <= reads <= seconds * min(names, MOST_READS_A_SECOND)
    assert sum(HOLDER in it for it in texts) >= (len(calls) if names == 1 else 1)
