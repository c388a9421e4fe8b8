"""The longer wait for an answer, which a member asks for while it completes a bare quorum."""

import time

import pytest

from inbox import patience
from scene import SILENCE, TTL, Scene

# Seconds. Nothing announces that a client has decided against a search.
QUIET = 0.5
LONGEST_STAY = 10


def hold_and_stay(scene: Scene, **options: float) -> None:
    scene.connect(**options)
    scene.hold("a", token=5)
    scene.stream.send("stay", needed=True)
    scene.settle()


def miss_renewal(scene: Scene) -> None:
    scene.server.renews = False
    scene.ping()
    scene.jump(SILENCE)


def leaves_at_once(scene: Scene) -> None:
    with patience(LONGEST_STAY / 2):
        scene.accept("attach")


@pytest.mark.parametrize("end", ["time", "message"])
def test_a_client_stays_for_a_bounded_time_while_it_is_asked_to(scene: Scene, end: str) -> None:
    hold_and_stay(scene)
    miss_renewal(scene)
    time.sleep(QUIET)
    assert len(scene.server.streams.history()) == 1
    if end == "time":
        scene.jump(LONGEST_STAY)
    else:
        scene.stream.send("stay", needed=False)
    leaves_at_once(scene)


def test_a_waiter_stays_and_takes_its_grant_from_the_slow_stream(scene: Scene) -> None:
    hold_and_stay(scene, timeout=10)
    waiting, enter = scene.wait("b", token=6)
    scene.server.renews = False
    scene.ping()
    # Longer than the usual time that a waiter gives a silent member, and shorter than the stay.
    scene.jump(LONGEST_STAY * 0.7)
    time.sleep(QUIET)
    assert len(scene.server.streams.history()) == 1
    scene.stream.grant(enter, 6)
    assert waiting.granted()["token"] == 6


def test_a_holder_with_little_time_does_not_stay(scene: Scene) -> None:
    hold_and_stay(scene, grace=TTL * 0.4)
    miss_renewal(scene)
    leaves_at_once(scene)


def test_the_request_ends_with_its_stream(scene: Scene) -> None:
    hold_and_stay(scene)
    scene.interrupt()
    scene.jump(SILENCE)
    leaves_at_once(scene)
