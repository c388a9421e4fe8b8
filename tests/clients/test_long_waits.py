"""A wait names its obstacle: when it runs out, and in the log after 30 s."""

import re
from collections.abc import Callable, Iterator

import pytest

import test_drain
from cluster import Cluster
from drivers import CLIENTS, Call, Driver, lock, semaphore
from inbox import eventually, now
from scene import Scene
from scripted import HOLDER
from test_labels import TOLERANCE, assert_escaped, unruly
from test_once import once

member, rival, name = test_drain.member, test_drain.rival, test_drain.name
on_shared_member = pytest.mark.xdist_group("long-waits")

# Seconds. Queued names the obstacle of a short wait, and a long one sends Explain.
SHORT_WAIT = 0.001
LONG_WAIT = 2
EXPLAIN_LEAD = 0.5
WARNING_AFTER = 30
each_wait = pytest.mark.parametrize("wait", [0, SHORT_WAIT, LONG_WAIT])


def names_holder(text: str, held: Call) -> bool:
    return held.driver.client in text and bool(re.search(rf"token\W+{held.token}\b", text))


def hold_all(rival: Driver, names: list[str]) -> dict[str, Call]:
    """Each label follows from its name."""
    holders = {it: rival.acquire(lock(it), label=f"label-of-{it}") for it in names}
    for held in holders.values():
        held.granted()
    return holders


def assert_all_name_their_holders(
    holders: dict[str, Call], wait: float, request: Callable[[str], Call]
) -> None:
    """Requests all names at once.

    A busy machine can delay a response beyond the end of a wait. The error must then say so, and
    the request is repeated. Long waits are repeated together, or a limit on lookups would pass.
    """

    def has_holder(name: str, call: Call) -> bool:
        done = call.fails("busy", "unavailable")
        text, label = done["message"], f"label-of-{name}"
        if done["error"] == "unavailable":
            return False
        if wait == LONG_WAIT and done["holder_label"] is None:
            assert "unknown" in text
            return False
        assert done["holder_label"] == label
        assert label in text
        assert name in text.replace(label, "")
        assert names_holder(text, holders[name])
        return True

    unnamed = list(holders)

    def have_holders() -> bool:
        calls = {it: request(it) for it in (holders if wait == LONG_WAIT else unnamed)}
        unnamed[:] = [it for it, call in calls.items() if not has_holder(it, call)]
        return not unnamed

    eventually("each error names its holder", have_holders)


@on_shared_member
@each_wait
def test_a_wait_that_runs_out_names_the_holder(
    member: Cluster, rival: Driver, client: str, name: str, wait: float
) -> None:
    driver = member.connect(client)
    holders = hold_all(rival, [f"{name}-{it}" for it in ("lock", "job", "second")])
    permits = f"{name}-permits"
    holders[permits] = rival.hold(semaphore(permits, 2, 2), label=f"label-of-{permits}")

    def request(held: str) -> Call:
        match held.removeprefix(f"{name}-"):
            case "job":
                return once(driver, "1", held, wait=wait)
            case "second":
                return driver.acquire(lock(f"{name}-free"), lock(held), wait=wait)
            case "permits":
                return driver.acquire(semaphore(held, 2), wait=wait)
        return driver.acquire(lock(held), wait=wait)

    assert_all_name_their_holders(holders, wait, request)


@on_shared_member
# Without a free processor, 200 threads take longer than the lead of an Explain.
@pytest.mark.parametrize("wait", [SHORT_WAIT, pytest.param(LONG_WAIT, marks=pytest.mark.alone)])
def test_each_of_200_concurrent_waits_names_its_own_holder(
    member: Cluster, client: str, name: str, wait: float
) -> None:
    """One process has the holders and the waiters, so only the labels tell them apart."""
    driver = member.connect(client)
    holders = hold_all(driver, [f"{name}-{it:03}" for it in range(200)])
    assert_all_name_their_holders(holders, wait, lambda it: driver.acquire(lock(it), wait=wait))
    driver.kill()


@on_shared_member
def test_both_sides_of_a_long_wait_log_a_warning_and_standbys_log_none(
    member: Cluster, rival: Driver, name: str
) -> None:
    """The clients share the 30 s. Each has a deadlock of `a` and `b`, and a plain wait for `c`."""
    began, stages = now(), []
    for driver in member.connect_all():
        a, b, c, group = (f"{name}-{driver.client}-{it}" for it in "abcg")
        deadlock = {a: driver.hold(lock(a), then=b), b: driver.hold(lock(b), then=a)}
        # The standbys wait and hold for longer than all that follow.
        once(driver, "1", a)
        driver.start("lead", name=a, value="standby")
        driver.start("shards", name=group, member="m", count=1).granted()
        rival.acquire(lock(f"{group}/shard-0"))
        member.await_places(a, 3)
        member.await_places(f"{group}/shard-0", 2)
        for held in deadlock.values():
            held.release()
        plain = driver.hold(lock(c), label=unruly("holder"))
        driver.acquire(lock(c), label=unruly("waiter"))
        stages.append((driver, deadlock, c, plain))
    assert len(stages) == len(CLIENTS)

    for driver, deadlock, c, plain in stages:
        warnings = [driver.log.next("waiting") for _ in range(3)]
        assert all(it["at"] >= began + WARNING_AFTER for it in warnings)
        for wanted, holder in deadlock.items():
            (own,) = deadlock.keys() - {wanted}
            (text,) = [it["text"] for it in warnings if names_holder(it["text"], holder)]
            assert text.index(wanted) < text.index(own)
        (text,) = [it["text"] for it in warnings if names_holder(it["text"], plain)]
        assert_escaped(text, "holder", "waiter")

        texts = [driver.log.next("blocking")["text"] for _ in range(3)]
        assert all(any(held in it for it in texts) for held in deadlock)
        (text,) = [it for it in texts if c in it]
        assert_escaped(text, "holder", "waiter")
    for driver, *_ in stages:
        assert len(driver.log.seen("waiting")) == len(driver.log.seen("blocking")) == 3


@pytest.fixture
def slow_scene(client: str) -> Iterator[Scene]:
    """Unlike `scene`, it does not mark its tests as quick. They wait in real time."""
    with Scene(client) as scene:
        yield scene


@pytest.mark.parametrize("has_hook", [False, True])
def test_an_explain_without_an_answer_changes_only_the_text(
    slow_scene: Scene, has_hook: bool
) -> None:
    scene, wait = slow_scene, 2 * LONG_WAIT
    scene.connect(hook={} if has_hook else None)
    scene.server.explains = False
    began = now()
    call, enter = scene.wait("a", token=5, wait=wait)
    assert scene.stream.expect("explain").id == enter.id
    assert now() >= began + wait - EXPLAIN_LEAD - TOLERANCE
    busy = call.fails("busy")
    assert len(scene.stream.received("explain")) == 1
    # With a hook, Queued has named the holder.
    assert busy["holder_label"] == (HOLDER["label"] if has_hook else None)
    assert (HOLDER["owner"] if has_hook else "unknown") in busy["message"]
