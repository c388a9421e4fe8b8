"""The seven rules of every client: one scenario each, which must find the rule's defect."""

from collections.abc import Callable

import pytest

from drivers import CLIENTS
from scene import GRACE, PASSWORD, PING_DUE, SILENCE, TTL, UNTIL, BrokenRuleError, Scene
from scripted import UNAUTHENTICATED


def validity_counts_from_the_sending_of_the_ping(scene: Scene) -> None:
    scene.connect()
    held, _ = scene.hold("a", token=5)
    scene.strand()
    scene.server.renews = False
    ping = scene.ping()
    delay = TTL / 8
    scene.jump(delay)
    scene.stream.send("renewed", ping_id=ping.id)
    scene.settle()

    margin = 60
    scene.jump(UNTIL - GRACE - margin - delay)
    assert held.valid(), "the answer has not extended the hold"
    scene.jump(GRACE + margin + 1)
    with scene.rule(1):
        assert not held.valid()
    held.fails("lost")


def a_lost_lock_is_left_only_after_its_work_has_returned(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5, linger=True)
    scene.stream.send("lost", id=enter.id, cause="FORCED", reason="taken by an operator")
    held.next("cancelled")
    assert not held.valid()
    # Renewals continue meanwhile.
    scene.ping()
    scene.settle()
    with scene.rule(2):
        assert enter.id not in scene.stream.left()
    assert "taken by an operator" in held.release().fails("lost")["message"]
    assert scene.stream.expect("leave").id == enter.id


def a_cancelled_wait_is_left(scene: Scene) -> None:
    scene.connect()
    waiting, enter = scene.wait("a", token=5)
    waiting.cancel().fails("cancelled")
    with scene.rule(3):
        assert scene.stream.expect("leave").id == enter.id


def a_silent_member_is_replaced(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5)
    silent = scene.stream
    scene.server.renews = False
    scene.ping()
    scene.jump(SILENCE)
    with scene.rule(4):
        stream = scene.accept("attach")
    assert stream.endpoint != silent.endpoint
    assert stream.first.epoch > 1
    stream.grant(enter, token=5)
    stream.attached()
    scene.settle()
    # Attach has renewed the lease, or this would be beyond `until`.
    scene.jump(TTL / 2)
    assert held.valid()
    assert len(held.seen("granted")) == 1
    held.release().succeeds()


def a_refused_token_is_replaced(scene: Scene) -> None:
    scene.connect(login=True)
    assert {(it.name, it.password) for it in scene.server.logins} == {("app", PASSWORD)}
    held, enter = scene.hold("a", token=5)
    refused = scene.stream.metadata["token"]
    with scene.rule(5):
        stream = scene.interrupt(UNAUTHENTICATED)
        assert stream.metadata["token"] != refused
    stream.grant(enter, token=5)
    stream.attached()
    scene.settle()
    held.release().succeeds()
    assert "secret" not in "".join(scene.driver.stderr)


def a_forked_child_holds_nothing(scene: Scene) -> None:
    scene.connect()
    held, _ = scene.hold("a", token=5)
    fork = held.guard("fork", name="b")
    child = scene.server.accept("open")
    enter = child.expect("enter")
    assert [want.name for want in enter.wants] == [b"b"]
    child.grant(enter, token=6)
    report = fork.succeeds()
    with scene.rule(6):
        assert not report["valid"]
    assert report["token"] == 6
    scene.settle()
    assert not scene.stream.received("leave")
    assert not scene.stream.received("close")
    assert held.valid()


def work_without_progress_loses_its_lock(scene: Scene) -> None:
    scene.connect(watchdog=TTL / 2)
    held, _ = scene.hold("a", token=5)
    for _ in range(4):
        held.guard("progress").succeeds()
        scene.ping()
        scene.settle()
    assert held.valid()
    for _ in range(4):
        scene.jump(PING_DUE)
        if not held.valid():
            break
        scene.settle()
    with scene.rule(7):
        assert not held.valid()
    held.fails("lost")


Scenario = Callable[[Scene], None]
RULES: dict[str, Scenario] = {
    "until-from-answer": validity_counts_from_the_sending_of_the_ping,
    "leave-before-return": a_lost_lock_is_left_only_after_its_work_has_returned,
    "cancel-without-leave": a_cancelled_wait_is_left,
    "ignore-silence": a_silent_member_is_replaced,
    "keep-refused-token": a_refused_token_is_replaced,
    "inherit-guards": a_forked_child_holds_nothing,
    "ignore-watchdog": work_without_progress_loses_its_lock,
}
CASES = [
    (client, defect)
    for defect in RULES
    for client in CLIENTS
    if defect != "inherit-guards" or client in ("threads", "asyncio")
]


@pytest.mark.parametrize(("client", "defect"), CASES)
def test_the_client_keeps_the_rule(client: str, defect: str) -> None:
    with Scene(client) as scene:
        RULES[defect](scene)


@pytest.mark.parametrize(("client", "defect"), CASES)
def test_the_deliberate_defect_is_found(client: str, defect: str) -> None:
    with Scene(client, defect) as scene, pytest.raises(BrokenRuleError):
        RULES[defect](scene)


@pytest.mark.parametrize("client", CLIENTS)
def test_an_expired_login_is_renewed_at_the_same_member_once(client: str) -> None:
    with Scene(client) as scene:
        scene.connect(login=True)
        scene.hold("a", token=5)
        member = scene.interrupt().endpoint
        assert scene.interrupt(UNAUTHENTICATED).endpoint == member
        assert scene.interrupt(UNAUTHENTICATED).endpoint != member
