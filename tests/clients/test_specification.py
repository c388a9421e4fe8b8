"""Rules of the session protocol about closing, losses, errors and logins, in exact orders."""

import grpc
import pytest

from drivers import lock
from scene import SILENCE, TTL, Scene
from scripted import NO_LEADER, SESSION_ENDED, UNAUTHENTICATED, Status


def test_a_close_that_runs_out_of_time_revokes_nothing(scene: Scene) -> None:
    scene.connect(grace=0.5, timeout=5)
    held, _ = scene.hold("a", token=5, linger=True)
    scene.driver.start("close").fails("held")
    scene.ping()
    assert not scene.stream.received("close") + scene.stream.received("leave")
    held.release().fails("closed", "lost")
    scene.stream.expect("close")


def test_a_loss_is_logged_and_calls_back_and_a_release_does_not(scene: Scene) -> None:
    scene.connect()
    released, enter = scene.hold("a", token=4, abort=True)
    released.release().succeeds()
    scene.stream.expect("leave")
    scene.stream.send("left", id=enter.id)
    held, enter = scene.hold("invoice", token=5, abort=True, linger=True)
    scene.stream.send("lost", id=enter.id, cause="FORCED", reason="by an operator")
    held.next("aborted")
    text = scene.driver.log.next("lost")["text"]
    assert "invoice" in text
    assert "by an operator" in text
    for event in ("connected", "granted", "released"):
        scene.driver.log.next(event)
    assert not released.seen("aborted")


def test_a_blocked_log_handler_or_callback_delays_nothing(scene: Scene) -> None:
    scene.connect(blocks=True)
    scene.driver.log.next("connected")
    first, enter = scene.hold("a", token=5, abort=True, linger=True)
    second, _ = scene.hold("b", token=6, abort=True, linger=True)
    scene.stream.send("lost", id=enter.id)
    first.next("aborted")
    scene.ping()
    scene.interrupt()
    scene.jump(TTL)
    second.next("aborted")
    second.next("cancelled")


@pytest.mark.parametrize("loss", ["place", "session"])
def test_a_hold_that_is_certainly_lost_writes_nothing(scene: Scene, loss: str) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5, linger=True)
    retried = held.guard("put", key="k", value="v")
    attempt = scene.server.key_calls.take("put")
    if loss == "place":
        scene.stream.send("lost", id=enter.id, cause="FORCED")
    else:
        scene.stream.end(SESSION_ENDED)
    held.next("cancelled")
    # The loss may end the write before this answer removes its doubt.
    attempt.answer(NO_LEADER)
    retried.fails("stale", "lost", "unknown")
    held.guard("transact", changes={"k": "v"}).fails("stale", "lost")
    assert scene.server.key_calls.history() == [attempt]


def test_a_release_is_confirmed_only_by_the_cluster(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5)
    held.release().succeeds()
    waiting = held.guard("wait_released")
    stream = scene.interrupt()
    stream.grant(enter, token=5)
    stream.attached()
    stream.expect("leave")
    scene.settle()
    assert not waiting.seen("done")
    stream.send("left", id=enter.id)
    waiting.succeeds()


@pytest.mark.parametrize("is_left", [True, False])
def test_a_confirmed_close_confirms_each_release(scene: Scene, is_left: bool) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5)
    held.release().succeeds()
    scene.stream.expect("leave")
    if is_left:
        scene.stream.send("left", id=enter.id)
    scene.driver.run("close")
    held.guard("wait_released").succeeds()


@pytest.mark.parametrize("waits_first", [True, False])
def test_a_close_without_a_response_confirms_no_release(scene: Scene, waits_first: bool) -> None:
    scene.connect(grace=0.5, timeout=5)
    scene.server.closes = False
    held, _ = scene.hold("a", token=5)
    held.release().succeeds()
    scene.stream.expect("leave")
    waiting = held.guard("wait_released") if waits_first else None
    scene.driver.start("close").next("done")
    (waiting or held.guard("wait_released")).fails("closed", "unavailable")


def test_busy_means_that_the_cluster_has_said_so(scene: Scene) -> None:
    scene.connect()
    scene.enter(lock("a"), wait=0.2)[0].fails("unavailable")
    queued, _ = scene.wait("b", token=5, wait=4)
    scene.interrupt()
    queued.fails("unavailable")


def test_a_long_ttl_keeps_no_waiter_at_a_silent_member(scene: Scene) -> None:
    scene.connect(timeout=5)
    scene.server.renews, silent = False, scene.stream
    scene.enter(lock("a"))
    assert scene.accept("attach").endpoint != silent.endpoint


def test_the_status_follows_the_session(scene: Scene) -> None:
    scene.connect()
    assert scene.driver.result("status")
    scene.server.renews = False
    scene.ping()
    scene.jump(SILENCE)
    stream = scene.accept("attach")
    assert not scene.driver.result("status")
    scene.driver.log.next("disconnected")
    stream.end(SESSION_ENDED)
    scene.accept("open")
    scene.settle()
    assert scene.driver.result("status")


def test_a_write_without_a_number_is_repeated_only_if_it_has_had_no_effect(scene: Scene) -> None:
    scene.server.writer_status = Status(grpc.StatusCode.UNIMPLEMENTED)
    scene.connect()
    calls, codes = scene.server.key_calls, grpc.StatusCode
    write = scene.driver.start("put", key="k", value="v")
    for refusal in (NO_LEADER, Status(codes.RESOURCE_EXHAUSTED, text="too many requests"), None):
        calls.take("put").answer(refusal)
    write.succeeds()
    for code in (codes.UNAVAILABLE, codes.DEADLINE_EXCEEDED, codes.INTERNAL, codes.UNKNOWN):
        write = scene.driver.start("put", key="k", value="v")
        calls.take("put").answer(Status(code))
        write.fails("unknown")
        read = scene.driver.start("get", key="k")
        calls.take("get").answer(Status(code))
        calls.take("get again").answer()
        read.succeeds()
    assert [call.method for call in calls.history()].count("Put") == 7


def test_one_expired_login_causes_one_new_login(scene: Scene) -> None:
    scene.connect(login=True)
    writes = [scene.driver.start("put", key="k", value="v") for _ in range(8)]
    for status in (UNAUTHENTICATED, None):
        for call in [scene.server.key_calls.take("put") for _ in writes]:
            call.answer(status)
    for write in writes:
        write.succeeds()
    assert len(scene.server.logins) == 2


def test_a_leader_loop_outlasts_what_passes(scene: Scene) -> None:
    scene.connect()
    loop = scene.driver.start("lead", name="e", value="v")
    for reason in ("NO_SPACE", "CORRUPT", "TOO_MANY_REQUESTS", "PERMISSION_DENIED"):
        enter = scene.stream.expect("enter")
        scene.stream.send("refused", id=enter.id, command="ENTER", reason=reason, message="no")
    loop.fails("denied")


def test_a_write_that_a_close_cuts_off_has_an_unknown_outcome(scene: Scene) -> None:
    scene.connect()
    write = scene.driver.start("put", key="k", value="v")
    scene.server.key_calls.take("put")
    scene.driver.start("close")
    write.fails("unknown")
