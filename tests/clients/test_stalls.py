"""A client leaves a member that has stalled, and repeats nothing at a cluster that is only slow.

The scripted server has three addresses, so that none of them may be a proxy.
"""

import time
from collections.abc import Iterator
from typing import Any

import grpc
import pytest

from drivers import lock
from inbox import eventually, now
from scene import Scene
from scripted import UNUSED_MEMBER_DELAY, Status, Stream

ADDRESSES = 3
# Seconds.
RENEWAL = 15
FIRST_AVOIDANCE = 30
# Longer than the first three checks, and than a client behind a proxy would wait.
SLOW = 4


@pytest.fixture
def trio(client: str) -> Iterator[Scene]:
    with Scene(client, endpoints=ADDRESSES) as scene:
        scene.connect()
        yield scene


def move(scene: Scene, stalled: int) -> Stream:
    """Returns the Attach at another member."""
    stream = scene.server.streams.take("an Attach elsewhere", lambda it: it.endpoint != stalled)
    scene.stream = stream
    return stream


@pytest.mark.quick
def test_a_write_leaves_a_stalled_member(trio: Scene) -> None:
    server = trio.server
    write = trio.driver.start("put", key="k", value="v")
    first = server.key_calls.take("put")
    server.stalled = {first.endpoint}
    second = server.key_calls.take("its repetition")
    assert (second.endpoint != first.endpoint, second.write) == (True, first.write)
    second.answer()
    write.succeeds()


@pytest.mark.quick
@pytest.mark.parametrize("is_queued", [False, True])
def test_a_request_for_a_lock_leaves_a_stalled_member(trio: Scene, is_queued: bool) -> None:
    waiter, enter = trio.wait("a", token=5) if is_queued else trio.enter(lock("a"))
    # Pings are still answered, so only the check can find the stall.
    trio.server.stalled = {trio.stream.endpoint}
    stream = move(trio, trio.stream.endpoint)
    stream.grant(enter, token=5)
    stream.attached()
    waiter.granted()


def test_a_write_without_a_number_stays_at_a_stalled_member(trio: Scene) -> None:
    server = trio.server
    server.writer_status = Status(grpc.StatusCode.FAILED_PRECONDITION, "CLUSTER_VERSION")
    write = trio.driver.start("put", key="k", value="v")
    first = server.key_calls.take("put")
    server.stalled = {first.endpoint}
    read = trio.driver.start("get", key="k")
    server.key_calls.take("the read elsewhere", lambda it: it.endpoint != first.endpoint).answer()
    read.succeeds()
    first.answer()
    write.succeeds()
    assert [it for it in server.key_calls.history() if it.method == "Put"] == [first]


@pytest.mark.parametrize("answers_probes", [True, False])
def test_a_slow_cluster_gets_no_call_twice(trio: Scene, answers_probes: bool) -> None:
    server, began = trio.server, now()
    writes = [trio.driver.start("put", key=f"k{it}", value="v") for it in range(20)]
    calls = [server.key_calls.take("put") for _ in writes]
    waiter, enter = trio.enter(lock("a"))
    if not answers_probes:
        server.stalled = set(range(ADDRESSES))
    server.probes.take("a probe")
    # Nothing announces that a client does not repeat a call.
    time.sleep(SLOW)
    for call in calls:
        call.answer()
    trio.stream.grant(enter, token=5)
    for write in writes:
        write.succeeds()
    waiter.granted()
    assert server.key_calls.history() == calls
    assert len(server.streams.history()) == 1
    # The calls share their checks, which become rarer.
    assert len(server.probes.history()) <= ADDRESSES * (now() - began)


def test_a_member_is_avoided_for_longer_after_each_stall(trio: Scene) -> None:
    server, preferred = trio.server, trio.stream.endpoint
    _, enter = trio.wait("a", token=5)

    def attach(stream: Stream) -> None:
        stream.send("queued", id=enter.id, token=5)
        stream.attached()
        trio.stream = stream
        trio.settle()

    def returns() -> list[Any]:
        return [it for it in server.streams.history() if it.endpoint == preferred]

    for avoidance in (FIRST_AVOIDANCE, 2 * FIRST_AVOIDANCE):
        began, before, jumped = now(), len(returns()), 0
        server.stalled = {preferred}
        attach(move(trio, preferred))
        server.stalled = set()
        while len(returns()) == before:
            assert jumped < 10 * avoidance, "it does not return"
            trio.ping(RENEWAL)
            jumped += RENEWAL
            # Nothing announces that a client stays.
            time.sleep(2 * UNUSED_MEMBER_DELAY)
        assert now() - began + jumped >= avoidance
        attach(returns()[-1])
        eventually("it is attached", lambda: trio.driver.result("status"))
