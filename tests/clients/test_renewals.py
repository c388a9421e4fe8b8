"""Who chooses the TTL, and the one clock of holders, waiters and idle sessions."""

from base64 import b64encode

import pytest

from cluster import Cluster
from drivers import CLIENTS, PROGRAM, Driver, lock
from inbox import eventually
from scene import TTL, Scene

MARK = "holdfast-default-ttl"
# Seconds.
ASKED_TTL, GRANTED_TTL = 10, 30
# The clocks of a client and of the server read the sending of one message this much apart.
TOLERANCE = 1


@pytest.mark.parametrize("ttl", [None, ASKED_TTL])
def test_only_the_default_ttl_is_marked_on_every_session_call(
    scene: Scene, ttl: int | None
) -> None:
    scene.server.ttl = TTL
    scene.connect(ttl=ttl, grace=None)
    opening = scene.stream
    assert opening.first.ttl_seconds == ASKED_TTL
    scene.hold("a", token=5)
    for stream in (opening, scene.interrupt()):
        assert stream.metadata.get(MARK) == (None if ttl else "1")


@pytest.mark.quick
@pytest.mark.parametrize("flags", [[], [f"--ttl={ASKED_TTL}s"]], ids=["default", "explicit"])
def test_the_command_marks_only_the_default_ttl(flags: list[str]) -> None:
    with Scene("command") as scene:
        variables = {"ETCDCTL_ENDPOINTS": ",".join(scene.server.endpoints)}
        scene.driver = Driver("command", variables, [PROGRAM, "lock", "a", *flags, "--", "cat"])
        stream = scene.accept("open")
        assert stream.first.ttl_seconds == ASKED_TTL
        assert stream.metadata.get(MARK) == (None if flags else "1")


@pytest.mark.parametrize(
    ("role", "asked", "granted", "period"),
    [("holder", None, GRANTED_TTL, 7.5), ("waiter", TTL, TTL, 15), ("idle", 40, 40, 10)],
)
def test_a_session_renews_after_a_quarter_of_the_granted_ttl_and_at_most_15_s(
    scene: Scene, role: str, asked: int | None, granted: int, period: float
) -> None:
    scene.server.ttl = granted
    scene.connect(ttl=asked, grace=None)
    if role == "holder":
        scene.hold("a", token=5)
    elif role == "waiter":
        scene.wait("a", token=5)
    scene.jump_to(period - 2 * TOLERANCE)
    scene.settle()
    assert not scene.stream.received("ping") or scene.age() > period - TOLERANCE
    scene.jump_to(period)
    scene.settle()
    assert scene.stream.received("ping")


@pytest.mark.parametrize("granted", [GRANTED_TTL, TTL])
def test_the_default_grace_is_a_fifth_of_the_granted_ttl(scene: Scene, granted: int) -> None:
    scene.server.ttl = granted
    scene.connect(ttl=None, grace=None)
    scene.server.renews = False
    held, _ = scene.hold("a", token=5)
    scene.strand()
    until = granted * 0.95
    cancel_at = until - granted / 5
    scene.jump_to(cancel_at - 2 * TOLERANCE)
    assert held.valid() or scene.age() > cancel_at - TOLERANCE
    scene.jump_to(cancel_at)
    # With a fifth of the TTL that it has asked for, the work would continue until then.
    assert scene.age(held.next("cancelled")["at"]) < until - ASKED_TTL / 5 - TOLERANCE / 2


def test_an_answer_is_late_after_10_s_or_twice_the_time_of_the_previous(scene: Scene) -> None:
    scene.connect()
    scene.wait("a", token=5)
    scene.strand()
    scene.server.renews = False
    ping = scene.ping()
    for in_time, late in ((0, 10), (20, 60)):
        scene.jump(in_time)
        scene.settle()
        assert scene.driver.result("status")
        scene.jump(late - in_time)
        scene.await_lateness()
        scene.jump(20)
        scene.stream.send("renewed", ping_id=ping.id)
        eventually("the answer ends the search", lambda: scene.driver.result("status"))
        ping = scene.stream.expect("ping")


def test_a_member_chooses_only_the_ttl_that_was_left_open() -> None:
    with Cluster(f"--holdfast-default-session-ttl={GRANTED_TTL}s", members=1) as cluster:

        def ttl_of(name: str) -> int:
            (key,) = cluster.places(name)
            (pair,) = cluster.post("/v3/kv/range", {"key": b64encode(key.encode()).decode()})["kvs"]
            return int(cluster.post("/v3/lease/timetolive", {"ID": pair["lease"]})["grantedTTL"])

        for options, granted in (({}, GRANTED_TTL), ({"ttl": ASKED_TTL}, ASKED_TTL)):
            for client in CLIENTS:
                driver = cluster.launch(client)
                driver.run("connect", owner=client, **options)
                driver.hold(lock(f"{client}-{granted}"))
                assert ttl_of(f"{client}-{granted}") == granted, client
            flags = [f"--{name}={value}s" for name, value in options.items()]
            assert cluster.spawn(PROGRAM, "lock", f"command-{granted}", *flags).stdout.readline()
            assert ttl_of(f"command-{granted}") == granted
