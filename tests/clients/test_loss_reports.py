"""When a library reports a hold that it has given up, and that a report obstructs nothing."""

import grpc
import pytest

from drivers import lock
from inbox import eventually
from scene import PING_DUE, SILENCE, TTL, UNTIL, Scene
from scripted import UNAUTHENTICATED, Status

UNCONFIRMED, WATCHDOG = 1, 2
MOST_HOLDS = 256
MOST_ATTEMPTS = 3


def reported(scene: Scene) -> list[tuple[bytes, int, int]]:
    holds = (hold for call in scene.server.reports.history() for hold in call.request.holds)
    return sorted((hold.name, hold.token, hold.cause) for hold in holds)


def outlast_the_holds(scene: Scene) -> None:
    """Suspends the client beyond the time of its holds. Its stream stays."""
    scene.strand()
    scene.jump(UNTIL - 1)


def lose_and_leave(scene: Scene) -> None:
    held, enter = scene.hold("a", token=5)
    outlast_the_holds(scene)
    held.fails("lost")
    scene.stream.expect("leave")
    scene.stream.send("left", id=enter.id)


def test_each_name_is_reported_after_it_has_left(scene: Scene) -> None:
    scene.connect(login=True)
    held, enter = scene.enter(lock("a"), lock("b"))
    scene.stream.grant(enter, token=5)
    held.granted()
    outlast_the_holds(scene)
    held.fails("lost")
    scene.stream.expect("leave")
    scene.settle()
    assert not reported(scene)
    scene.stream.send("left", id=enter.id)
    scene.server.reports.take("the report").answer()
    scene.driver.run("close")
    assert reported(scene) == [(b"a", 5, UNCONFIRMED), (b"b", 5, UNCONFIRMED)]
    assert len(scene.server.logins) == 1


def test_a_release_whose_answer_was_lost_is_reported_at_the_next_member(scene: Scene) -> None:
    scene.connect()
    held, _ = scene.hold("a", token=5)
    scene.jump(UNTIL - 1)
    held.fails("lost")
    scene.stream.expect("leave")
    scene.interrupt().attached()
    scene.server.reports.take("the report").answer()
    assert reported(scene) == [(b"a", 5, UNCONFIRMED)]


def test_the_watchdog_is_named(scene: Scene) -> None:
    scene.connect(watchdog=PING_DUE - SILENCE)
    held, enter = scene.hold("a", token=5)
    scene.strand()
    scene.jump(PING_DUE)
    # Only Rust stops the work at once. The others stop renewing.
    if held.valid():
        scene.jump_to(0.91 * TTL)
    held.fails("lost")
    scene.stream.expect("leave")
    scene.stream.send("left", id=enter.id)
    scene.server.reports.take("the report").answer()
    assert reported(scene) == [(b"a", 5, WATCHDOG)]


def test_other_ends_are_not_reported_even_if_the_time_runs_out_afterwards(scene: Scene) -> None:
    scene.connect()
    released, _ = scene.hold("released", token=5)
    forced, enter = scene.hold("forced", token=6, linger=True)
    closed, _ = scene.hold("closed", token=7, linger=True)
    released.release().succeeds()
    scene.stream.send("lost", id=enter.id, cause="FORCED")
    forced.next("cancelled")
    closing = scene.driver.start("close")
    closed.next("cancelled")
    scene.jump(UNTIL - 1)
    forced.release()
    closed.release()
    closing.succeeds()
    assert not reported(scene)


def test_a_close_reports_after_the_revocation_and_needs_no_answer(scene: Scene) -> None:
    scene.connect()
    held, _ = scene.hold("a", token=5)
    outlast_the_holds(scene)
    held.fails("lost")
    scene.driver.run("close")
    scene.server.reports.take("the report")
    assert scene.stream.received("close")


def test_a_refused_token_is_replaced(scene: Scene) -> None:
    scene.connect(login=True)
    lose_and_leave(scene)
    first = scene.server.reports.take("the report")
    first.answer(UNAUTHENTICATED)
    assert scene.server.reports.take("its repetition").metadata["token"] != first.metadata["token"]


@pytest.mark.parametrize("code", ["UNIMPLEMENTED", "UNAVAILABLE"])
def test_a_refused_report_is_given_up_and_the_session_continues(scene: Scene, code: str) -> None:
    scene.server.report_status = Status(grpc.StatusCode[code])
    scene.connect()
    lose_and_leave(scene)
    scene.server.reports.take("the report")
    scene.server.reports.take("its repetition")
    scene.hold("b", token=6)[0].release().succeeds()
    scene.driver.run("close")
    assert len(scene.server.reports.history()) <= MOST_ATTEMPTS
    assert len(scene.server.streams.history()) == 1


def test_many_losses_take_few_calls_of_a_limited_size(scene: Scene) -> None:
    scene.connect()
    requests, names = 20, 16
    for token in range(1, requests + 1):
        held, enter = scene.enter(*(lock(f"{token}-{name}") for name in range(names)))
        scene.stream.grant(enter, token)
        held.granted()
    outlast_the_holds(scene)
    first, *others = (scene.stream.expect("leave") for _ in range(requests))
    scene.stream.send("left", id=first.id)
    unanswered = scene.server.reports.take("the first report")
    for leave in others:
        scene.stream.send("left", id=leave.id)
    scene.settle()
    scene.server.report_status = Status(grpc.StatusCode.OK)
    unanswered.answer()
    eventually("all are reported", lambda: len(set(reported(scene))) == requests * names)
    sizes = [len(call.request.holds) for call in scene.server.reports.history()]
    assert sizes == [names, MOST_HOLDS, (requests - 1) * names - MOST_HOLDS]
