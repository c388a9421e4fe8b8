"""How a library numbers and repeats its writes, against the scripted server."""

from typing import Any

import grpc
import pytest

from drivers import Call
from scene import Scene
from scripted import NO_LEADER, STALE_TOKEN, KeyCall, Status

Code = grpc.StatusCode
OUTAGE = Status(Code.UNAVAILABLE)
DENIED = Status(Code.PERMISSION_DENIED, "PERMISSION_DENIED", "etcdserver: permission denied")
FORGOTTEN = Status(Code.FAILED_PRECONDITION, "WRITE_FORGOTTEN")
OVERTAKEN = Status(Code.FAILED_PRECONDITION, "WRITE_OVERTAKEN")
AT_ONCE = 8


def put(scene: Scene, key: str = "k") -> Call:
    return scene.driver.start("put", key=key, value="v")


def attempt(scene: Scene, status: Status | None = None) -> Any:
    """Answers the next attempt, and returns its identity."""
    call = scene.server.key_calls.take("an attempt")
    call.answer(status)
    assert call.write, "the write has no number"
    return call.write


def test_each_kind_of_write_is_repeated_with_its_number(scene: Scene) -> None:
    scene.connect()
    held, _ = scene.hold("a", token=5)
    numbers = []
    for do, fields, code in (
        ("put", {"key": "k", "value": "v"}, Code.UNAVAILABLE),
        ("delete", {"key": "k", "hold": held.id}, Code.DEADLINE_EXCEEDED),
        ("transact", {"changes": {"k": "v"}}, Code.INTERNAL),
        ("proclaim", {"value": "v", "hold": lead(scene).id}, Code.UNKNOWN),
    ):
        write = scene.driver.start(do, **fields)
        first = attempt(scene, Status(code))
        assert attempt(scene) == first
        write.succeeds()
        numbers.append(first.number)
    assert numbers == sorted(set(numbers))
    assert scene.server.writer_calls == [0]

    write = held.guard("put", key="k", value="v")
    attempt(scene, OUTAGE)
    attempt(scene, STALE_TOKEN)
    write.fails("stale")
    scene.driver.run("close")
    assert not scene.server.writers


def lead(scene: Scene) -> Call:
    loop = scene.driver.start("lead", name="e", value="v")
    scene.stream.grant(scene.stream.expect("enter"), token=6)
    loop.granted()
    return loop


def test_concurrent_writes_have_their_own_slots_and_reuse_them(scene: Scene) -> None:
    scene.connect()
    for _ in range(2):
        writes = [put(scene, f"k{it}") for it in range(AT_ONCE)]
        calls: dict[bytes, KeyCall] = {}
        while len(calls) < AT_ONCE:
            call = scene.server.key_calls.take("an attempt")
            calls[call.request.key] = call
        assert len({call.write.slot for call in calls.values()}) == AT_ONCE
        for call in calls.values():
            call.answer()
        for write in writes:
            write.succeeds()
    assert len({call.write.slot for call in scene.server.key_calls.history()}) == AT_ONCE
    assert scene.server.writer_calls == [0]


def test_a_write_that_ends_in_doubt_is_abandoned_by_the_next(scene: Scene) -> None:
    scene.connect()
    write = put(scene)
    doubted = attempt(scene, OUTAGE)
    attempt(scene, DENIED)
    assert "permission denied" in write.fails("unknown")["message"]
    write = put(scene)
    assert attempt(scene).abandoned == doubted.number
    write.succeeds()


def test_an_overtaken_write_starts_anew_without_its_doubt(scene: Scene) -> None:
    scene.connect()
    write = put(scene)
    first = attempt(scene, OUTAGE)
    attempt(scene, OVERTAKEN)
    assert attempt(scene, DENIED).number > first.number
    write.fails("denied")


@pytest.mark.parametrize("is_in_doubt", [False, True])
def test_a_forgotten_write_starts_anew_unless_it_is_in_doubt(
    scene: Scene, is_in_doubt: bool
) -> None:
    scene.connect()
    write = put(scene)
    first = attempt(scene, OUTAGE if is_in_doubt else NO_LEADER)
    scene.server.writers.clear()
    attempt(scene, FORGOTTEN)
    if is_in_doubt:
        write.fails("unknown")
        write = put(scene)
    assert attempt(scene).lease != first.lease
    write.succeeds()


def test_a_lock_that_a_try_has_taken_awaits_its_release(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5, wait=0)
    stopped = held.release().next("stopped")
    scene.stream.expect("leave")
    scene.settle()
    # The wait is bounded, which a slow machine may show.
    assert all(done["at"] > stopped["at"] + 1 for done in held.seen("done"))
    scene.stream.send("left", id=enter.id)
    held.succeeds()
