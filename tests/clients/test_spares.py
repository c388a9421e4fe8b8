"""The spare connection, and the rest before an Attach, which a crowded member asks for."""

import time
from collections.abc import Callable
from typing import Any

import pytest

from drivers import LISTED_ORDER, lock
from inbox import eventually, now
from scene import SILENCE, Scene
from scripted import NO_LEADER, UNAUTHENTICATED

# Seconds. Nothing announces that a client has read the answer on its spare, or dropped a probe.
QUIET = 0.5
LONGEST_REST = 4


def ask_for_spare(scene: Scene, spread_ms: int = 0) -> str:
    """Returns its address at the client, once two requests have been served on one connection."""
    askers = scene.server.askers
    before = len(askers)

    def is_kept() -> bool:
        scene.stream.send("keep_spare", spread_ms=spread_ms)
        scene.settle()
        time.sleep(QUIET)
        return len(askers) >= before + 2 and askers[-1] == askers[-2]

    eventually("the client checks its spare", is_kept)
    return askers[-1]


def fall_silent(scene: Scene) -> Any:
    scene.server.renews = False
    ping = scene.ping()
    scene.jump(SILENCE)
    return ping


@pytest.mark.parametrize(
    "fault",
    [
        lambda scene: scene.stream.end(NO_LEADER),
        lambda scene: scene.stream.send("move", stopping=True),
        fall_silent,
    ],
    ids=["error", "move", "silence"],
)
def test_the_next_stream_uses_the_spare(scene: Scene, fault: Callable[[Scene], object]) -> None:
    scene.connect()
    scene.hold("a", token=5)
    former = scene.stream
    spare = ask_for_spare(scene)
    fault(scene)
    assert scene.accept("attach").peer == spare
    assert scene.stream.endpoint != former.endpoint


def test_a_slow_stream_is_not_given_up_for_a_silent_spare(scene: Scene) -> None:
    scene.connect()
    held, _ = scene.hold("a", token=5)
    spare = ask_for_spare(scene)
    scene.server.names_cluster.clear()
    ping = fall_silent(scene)
    eventually("another attempt joins", lambda: scene.server.unanswered_peers > {spare})
    scene.server.renews = True
    scene.stream.send("renewed", ping_id=ping.id)
    scene.settle()
    assert held.valid()
    assert len(scene.server.streams.history()) == 1


def test_a_closed_spare_is_replaced_at_the_same_endpoint(scene: Scene) -> None:
    scene.variables = LISTED_ORDER
    scene.connect()
    scene.hold("a", token=5)
    spare = ask_for_spare(scene)
    scene.server.restart(1)
    assert scene.interrupt().endpoint == 1
    assert scene.stream.peer != spare


def test_an_idle_holder_rests_for_a_bounded_time_before_it_attaches(scene: Scene) -> None:
    scene.connect()
    scene.hold("a", token=5)
    ask_for_spare(scene, spread_ms=2**32 - 1)
    began = now()
    scene.interrupt()
    assert LONGEST_REST * 0.75 < now() - began < LONGEST_REST * 3


@pytest.mark.parametrize("cause", ["waiter", "renewal", "login", "release", "request", "close"])
def test_a_client_that_needs_its_stream_does_not_rest(scene: Scene, cause: str) -> None:
    scene.connect(login=True)
    held, _ = scene.hold("a", token=5)
    ask_for_spare(scene, spread_ms=LONGEST_REST * 1000)
    if cause == "waiter":
        scene.wait("b", token=6)
    elif cause == "renewal":
        scene.server.renews = False
        scene.ping()
    began = now()
    scene.stream.end(UNAUTHENTICATED if cause == "login" else NO_LEADER)
    scene.driver.log.next("disconnected")
    if cause == "release":
        held.release()
    elif cause == "request":
        scene.driver.acquire(lock("b"))
    elif cause == "close":
        scene.driver.start("close")
    scene.accept("attach")
    assert now() - began < LONGEST_REST * 0.75
