"""Exact orders of messages, against the scripted server."""

import grpc
import pytest

from drivers import lock, read, semaphore
from inbox import now
from messages import holdfast
from scene import GRACE, TTL, UNTIL, Scene
from scripted import NO_LEADER, SESSION_ENDED, STALE_TOKEN, SUPERSEDED, UNAUTHENTICATED, Status


def test_requests_and_grants_are_translated_exactly(scene: Scene) -> None:
    scene.connect()
    assert (scene.stream.first.owner, scene.stream.first.ttl_seconds) == ("tester", TTL)
    held, enter = scene.enter(semaphore("zähler", 5, weight=2), lock("a/b c"), read("m"))
    assert not enter.only_if_free
    assert not enter.plain_keys
    assert sorted((want.name.decode(), want.weight, want.limit) for want in enter.wants) == [
        ("a/b c", 1, 1),
        ("m", 1, 2**32 - 1),
        ("zähler", 2, 5),
    ]
    # In Node a token is a number, which has no more exact digits.
    token = 2**53 + (-1 if scene.client == "node" else 1)
    scene.stream.grant(enter, token, slot=3, floor=7)
    grant = held.granted()
    assert grant["token"] == token
    assert sorted((it["name"], it["slot"], it["floor"]) for it in grant["places"]) == [
        ("a/b c", 0, token),
        ("m", 3, 7),
        ("zähler", 3, 7),
    ]


def test_a_release_does_not_wait_and_no_id_is_used_twice(scene: Scene) -> None:
    scene.connect()
    held, first = scene.hold("a", token=5)
    held.release().succeeds()
    assert not held.valid()
    assert scene.stream.expect("leave").id == first.id

    again, second = scene.enter(lock("a"), wait=0)
    assert second.only_if_free
    assert second.id not in (0, first.id)
    scene.stream.send("lost", id=first.id)
    scene.stream.send("left", id=first.id)
    scene.stream.grant(second, token=6)
    assert again.granted()["token"] == 6
    assert not held.valid()


def test_a_grant_that_crosses_leave_starts_no_work(scene: Scene) -> None:
    scene.connect()
    waiting, enter = scene.enter(lock("a"))
    waiting.cancel()
    assert scene.stream.expect("leave").id == enter.id
    scene.stream.grant(enter, token=5)
    scene.stream.send("left", id=enter.id)
    waiting.fails("cancelled")
    scene.settle()
    assert not waiting.seen("granted")


def test_a_wait_that_runs_out_is_left(scene: Scene) -> None:
    scene.connect()
    began = now()
    waiting, enter = scene.wait("a", token=5, wait=3)
    assert scene.stream.expect("leave").id == enter.id
    scene.stream.send("left", id=enter.id)
    assert waiting.fails("busy")["at"] >= began + 3


def test_cancelled_work_is_left_after_it_has_returned(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5)
    held.cancel()
    assert scene.stream.expect("leave").id == enter.id
    left_at = now()
    assert held.next("stopped")["at"] <= left_at


def test_work_is_cancelled_a_grace_before_the_end_and_keeps_its_place(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5, linger=True)
    scene.server.renews = False
    scene.jump(UNTIL - GRACE + 1)
    # A timer has done this: nothing else has woken the client.
    cancelled = held.next("cancelled")
    ping = scene.stream.expect("ping")
    assert cancelled["at"] < held.grant["at"] + GRACE - 1

    scene.stream.send("renewed", ping_id=ping.id)
    scene.settle()
    assert enter.id not in scene.stream.left()
    scene.jump(GRACE)
    assert not held.valid(), "a late renewal has undone the loss"
    held.release().fails("lost")
    assert scene.stream.expect("leave").id == enter.id


def test_after_a_suspension_the_guard_is_invalid_at_once(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5)
    scene.jump(UNTIL + 1)
    assert not held.valid()
    held.fails("lost")
    # The session continues, because its lease may have outlasted the suspension.
    assert scene.stream.expect("leave").id == enter.id
    scene.hold("a", token=6)


def test_a_grant_after_until_waits_for_a_renewal(scene: Scene) -> None:
    scene.connect()
    waiting, enter = scene.wait("a", token=5)
    scene.server.renews = False
    scene.jump(TTL)
    ping = scene.stream.expect("ping")
    scene.stream.grant(enter, token=5)
    scene.settle()
    assert not waiting.seen("granted", "done")
    scene.stream.send("renewed", ping_id=ping.id)
    assert waiting.granted()["token"] == 5
    assert waiting.valid()


def test_an_answer_to_no_ping_extends_nothing(scene: Scene) -> None:
    scene.connect()
    held, _ = scene.hold("a", token=5)
    scene.server.renews = False
    scene.stream.send("renewed", ping_id=scene.ping().id + 1000)
    scene.settle()
    scene.jump_to(UNTIL)
    assert not held.valid()


def test_the_ttl_of_the_server_counts(scene: Scene) -> None:
    scene.server.ttl = 3 * TTL
    scene.connect()
    held, _ = scene.hold("a", token=5)
    scene.server.renews = False
    scene.jump(2 * TTL)
    assert held.valid()
    scene.jump(TTL)
    assert not held.valid()


def test_real_timers_renew_and_cancel_in_time(scene: Scene) -> None:
    ttl = 24
    scene.connect(ttl=ttl, grace=10)
    held, _ = scene.hold("a", token=5)
    scene.stream.expect("ping")
    renewed_at = now()
    scene.server.renews = False
    assert held.next("cancelled")["at"] < renewed_at + ttl
    held.fails("lost")
    scene.accept("attach")


def test_a_blocked_program_keeps_renewing(scene: Scene) -> None:
    scene.connect(ttl=24, grace=1)
    scene.hold("a", token=5)
    blocked = scene.driver.start("block", seconds=TTL)
    scene.stream.expect("ping")
    assert not blocked.seen("done")


def test_attach_reconciles_every_kind_of_request(scene: Scene) -> None:
    scene.connect()
    kept, kept_enter = scene.hold("kept", token=1)
    vanished, _ = scene.hold("vanished", token=2)
    damaged, damaged_enter = scene.hold("damaged", token=3)
    released, released_enter = scene.hold("released", token=4)
    queued, queued_enter = scene.wait("queued", token=5)
    promoted, promoted_enter = scene.wait("promoted", token=6)
    removed, removed_enter = scene.wait("removed", token=7)
    cancelled, cancelled_enter = scene.wait("cancelled", token=8)
    unanswered, unanswered_enter = scene.enter(lock("unanswered"))
    undelivered, undelivered_enter = scene.enter(lock("undelivered"))
    released.release().succeeds()
    assert scene.stream.expect("leave").id == released_enter.id

    stream = scene.interrupt()
    cancelled.cancel().fails("cancelled")
    new = scene.driver.acquire(lock("new"))
    assert kept.valid()
    stream.grant(kept_enter, token=1)
    stream.send("lost", id=damaged_enter.id, cause="KEY_DELETED")
    stream.grant(released_enter, token=4)
    stream.send("queued", id=queued_enter.id, token=5)
    stream.grant(promoted_enter, token=6)
    stream.grant(cancelled_enter, token=8)
    stream.grant(unanswered_enter, token=9)
    stream.attached()

    vanished.fails("lost")
    damaged.fails("lost")
    assert promoted.granted()["token"] == 6
    assert unanswered.granted()["token"] == 9
    entered = {it.wants[0].name: it for it in (stream.expect("enter") for _ in range(3))}
    assert set(entered) == {b"removed", b"undelivered", b"new"}
    used = range(kept_enter.id, undelivered_enter.id + 1)
    assert removed_enter.id in used
    assert not any(enter.id in used for enter in entered.values())
    unwanted = {damaged_enter.id, released_enter.id, cancelled_enter.id}
    while unwanted:
        unwanted.discard(stream.expect("leave").id)

    stream.grant(queued_enter, token=5)
    for token, name in enumerate((b"removed", b"undelivered", b"new"), start=10):
        stream.grant(entered[name], token)
    tokens = [call.granted()["token"] for call in (queued, removed, undelivered, new)]
    assert tokens == [5, 10, 11, 12]
    scene.settle()
    wanted = {kept_enter.id, queued_enter.id, promoted_enter.id, unanswered_enter.id}
    assert not wanted & set(stream.left())
    assert len(stream.received("enter")) == 3
    assert kept.valid()
    assert not cancelled.seen("granted")


def test_a_downgrade_is_repeated_until_it_has_taken_effect(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5)
    downgrade = held.guard("downgrade")
    relax = scene.stream.expect("relax")
    assert (relax.id, relax.name, relax.weight, relax.limit) == (enter.id, b"a", 1, 2**32 - 1)
    stream = scene.interrupt()
    stream.grant(enter, token=5)
    stream.attached()
    assert stream.expect("relax") == relax
    assert not downgrade.seen("done")

    stream = scene.interrupt()
    enter.wants[0].limit = relax.limit
    stream.grant(enter, token=5)
    stream.attached()
    downgrade.succeeds()
    assert held.valid()


def test_half_an_answer_to_attach_decides_nothing(scene: Scene) -> None:
    scene.connect()
    first, first_enter = scene.hold("a", token=5)
    second, second_enter = scene.hold("b", token=6)
    scene.interrupt().grant(first_enter, token=5)
    stream = scene.interrupt()
    stream.grant(second_enter, token=6)
    stream.attached()
    first.fails("lost")
    assert second.valid()


def test_the_attach_after_a_failed_one_has_a_higher_epoch(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5)
    attempts = [
        scene.interrupt(),
        scene.interrupt(Status(grpc.StatusCode.UNAVAILABLE, "OUTCOME_UNKNOWN")),
        scene.interrupt(Status(grpc.StatusCode.OK)),
        scene.interrupt(Status(grpc.StatusCode.INTERNAL)),
        scene.interrupt(Status(grpc.StatusCode.RESOURCE_EXHAUSTED, "TOO_MANY_REQUESTS")),
        scene.interrupt(Status(grpc.StatusCode.UNAVAILABLE, "A_REASON_OF_A_LATER_RELEASE")),
        scene.interrupt(SUPERSEDED),
    ]
    epochs = [1, *(attempt.first.epoch for attempt in attempts)]
    assert epochs == sorted(set(epochs))
    scene.stream.grant(enter, token=5)
    scene.stream.attached()
    scene.settle()
    assert held.valid()


def test_a_hold_that_ran_out_in_an_outage_stays_lost_and_is_left(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5)
    waiting, waiting_enter = scene.wait("b", token=6)
    unanswered = scene.interrupt()
    scene.jump(10 * TTL)
    held.fails("lost")
    unanswered.end(NO_LEADER)
    stream = scene.server.streams.take("the next Attach")
    stream.grant(enter, token=5)
    stream.grant(waiting_enter, token=6)
    stream.attached()
    assert stream.expect("leave").id == enter.id
    assert waiting.granted()["token"] == 6
    assert not held.valid()


def test_when_the_session_has_ended_only_waiters_enter_the_next(scene: Scene) -> None:
    scene.connect()
    held, _ = scene.hold("a", token=5)
    waiting, _ = scene.wait("b", token=6)
    scene.interrupt().end(SESSION_ENDED)
    held.fails("lost")
    stream = scene.accept("open")
    enter = stream.expect("enter")
    assert enter.wants[0].name == b"b"
    stream.grant(enter, token=9)
    assert waiting.granted()["token"] == 9
    scene.settle()
    assert len(stream.received("enter")) == 1
    assert not held.valid()


def test_late_work_of_an_ended_session_leaves_nothing_of_the_next(scene: Scene) -> None:
    scene.connect()
    old, _ = scene.hold("a", token=5, linger=True)
    scene.stream.end(SESSION_ENDED)
    old.next("cancelled")
    new = scene.driver.acquire(lock("a"))
    stream = scene.accept("open")
    enter = stream.expect("enter")
    stream.grant(enter, token=9)
    new.granted()
    old.release().fails("lost")
    scene.settle()
    assert enter.id not in stream.left()
    assert new.valid()


def test_a_refusal_fails_one_call_and_is_not_retried(scene: Scene) -> None:
    scene.connect()
    held, _ = scene.hold("a", token=5)
    for reason, error in (("PERMISSION_DENIED", "denied"), ("BAD_REQUEST", "invalid")):
        call, enter = scene.enter(lock("b"))
        scene.stream.send("refused", id=enter.id, command="ENTER", reason=reason, message="why")
        assert "why" in call.fails(error)["message"]
    call, enter = scene.enter(lock("b"))
    scene.stream.send("refused", id=enter.id, command="ENTER", reason=999, message="new reason")
    assert "new reason" in call.next("done")["message"]
    scene.settle()
    assert len(scene.stream.received("enter")) == 4
    assert held.valid()


def test_bad_numbers_are_refused_without_the_server(scene: Scene) -> None:
    scene.connect()
    for wants in ([semaphore("a", 0)], [semaphore("a", 2, weight=3)], [lock("a"), read("a")]):
        scene.driver.acquire(*wants).fails("invalid")
    scene.settle()
    assert not scene.stream.received("enter")


def test_messages_of_later_releases_and_unknown_ids_are_ignored(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.enter(lock("a"))
    # Fields 100 to 103, one of each wire type.
    unknown = bytes.fromhex("a00601 a9060102030405060708 b206026869 bd0601020304")
    scene.stream.responses.put(unknown)
    scene.stream.responses.put(b"")
    for kind in ("queued", "lost", "left", "asked", "busy"):
        scene.stream.send(kind, id=enter.id + 1000)
    scene.stream.send("refused", id=enter.id + 1000, command="LEAVE", reason="UNKNOWN_ID")
    place = {"name": b"a", "key": b"a/1.1", "weight": 1, "limit": 1, "floor": 5}
    response = holdfast("SessionResponse")(granted={"id": enter.id, "token": 5, "places": [place]})
    response.granted.MergeFromString(unknown)
    scene.stream.responses.put(response.SerializeToString() + unknown)
    assert held.granted()["token"] == 5
    scene.settle()
    assert held.valid()


def test_a_damaged_message_causes_an_attach(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5)
    # A Lost that announces more bytes than follow.
    scene.stream.responses.put(bytes.fromhex("4a7f08"))
    stream = scene.accept("attach")
    stream.grant(enter, token=5)
    stream.attached()
    scene.settle()
    assert held.valid()


def test_a_holder_that_is_asked_decides_itself(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5)
    scene.stream.send("asked", id=enter.id, by="ops", reason="deployment")
    asked = held.next("asked")
    assert (asked["by"], asked["reason"]) == ("ops", "deployment")
    scene.settle()
    assert not scene.stream.left()
    held.release().succeeds()


def test_a_leader_loop_yields_when_asked_and_campaigns_after_a_loss(scene: Scene) -> None:
    scene.connect()
    stream = scene.stream
    loop = scene.driver.start("lead", name="e", value="host:1", linger=True)
    first = stream.expect("enter")
    assert [(it.name, it.limit, it.value) for it in first.wants] == [(b"e", 1, b"host:1")]
    stream.send("queued", id=first.id, token=5)
    stream.send("asked", id=first.id)
    assert stream.expect("leave").id == first.id
    stream.send("left", id=first.id)

    for token, ending in ((6, "asked"), (7, "lost")):
        enter = stream.expect("enter")
        stream.grant(enter, token)
        assert loop.granted()["token"] == token
        stream.send(ending, id=enter.id)
        loop.next("cancelled")
        scene.settle()
        assert enter.id not in stream.left()
        loop.release()
        assert stream.expect("leave").id == enter.id
        stream.send("left", id=enter.id)

    last = stream.expect("enter")
    loop.cancel().next("done")
    assert stream.expect("leave").id == last.id


def test_close_ends_the_session_and_its_calls(scene: Scene) -> None:
    scene.connect()
    held, _ = scene.hold("a", token=5)
    waiting, _ = scene.wait("b", token=6)
    scene.driver.run("close")
    assert scene.stream.received("close")
    assert not held.valid()
    held.fails("closed", "lost")
    waiting.fails("closed")
    scene.driver.acquire(lock("c")).fails("closed")


def test_a_wrong_password_is_reported_and_not_shown(scene: Scene) -> None:
    scene.server.passwords = set()
    scene.launch(login=True)
    done = scene.driver.start("connect", ttl=TTL, grace=GRACE, owner="tester").next("done")
    if not done.get("error"):
        done = scene.driver.acquire(lock("a")).next("done")
    assert done["error"] == "unauthenticated"
    assert "secret" not in done["message"] + "".join(scene.driver.stderr)
    assert not scene.server.streams.history()


@pytest.mark.parametrize(
    ("kind", "header"), [("lock", "holdfast-fence"), ("read", "holdfast-fence-shared")]
)
def test_key_calls_carry_the_fence_and_need_its_confirmation(
    scene: Scene, kind: str, header: str
) -> None:
    scene.connect(login=True)
    held, enter = scene.enter({"name": "näme=x", "kind": kind})
    scene.stream.grant(enter, token=5)
    held.granted()
    calls = scene.server.key_calls
    for do, fields in (("get", {}), ("put", {"value": "v"}), ("delete", {})):
        command = held.guard(do, key="k", **fields)
        call = calls.take(do)
        assert call.fences(header) == ["näme=x=5".encode()]
        call.answer()
        command.succeeds()

    command = held.guard("put", key="k", value="v")
    refused = calls.take("put")
    refused.answer(UNAUTHENTICATED)
    repeated = calls.take("put with a new token")
    assert repeated.metadata["token"] != refused.metadata["token"]
    # As etcd answers, which ignores fences.
    repeated.answer(checked=0)
    assert command.next("done").get("error")

    command = held.guard("put", key="k", value="v")
    calls.take("put").answer(STALE_TOKEN)
    command.fails("stale")
