"""How a session chooses, keeps and leaves its member, and what a login may delay."""

import time

import grpc
import pytest

from cluster import Cluster
from drivers import LISTED_ORDER, MULTIPLEXING_CLIENTS, PROGRAM, Driver, lock
from inbox import eventually
from scene import PASSWORD, Scene
from scripted import UNAUTHENTICATED, Status

# A session waits a twentieth of this for a login, in real time.
SHORT_TTL = 60
# A client misses one of two endpoints in so many random choices once in 10^9 runs.
CHOICES = 31


def test_the_order_of_the_endpoints_is_random(scene: Scene) -> None:
    chosen = set()
    for _ in range(CHOICES):
        scene.connect()
        chosen.add(scene.stream.endpoint)
        scene.driver.kill()
        if len(chosen) > 1:
            return
    pytest.fail(f"all clients have chosen the endpoint {chosen}")


def test_a_wrong_order_is_named(scene: Scene) -> None:
    scene.variables = {"HOLDFAST_ENDPOINT_ORDER": "sorted"}
    scene.launch()
    assert (
        "listed or random" in scene.driver.start("connect", owner="a").fails("invalid")["message"]
    )


def test_the_listed_order_is_kept(scene: Scene) -> None:
    scene.variables = LISTED_ORDER
    scene.connect()
    assert scene.server.session_calls.history() == [0]
    scene.stream.send("move", stopping=True)
    assert scene.accept("attach").endpoint == 1


def test_a_client_moves_with_its_holds_from_each_member_that_stops(scene: Scene) -> None:
    scene.connect()
    held, enter = scene.hold("a", token=5)
    for _ in range(4):
        former = scene.stream
        assert former.metadata["holdfast-can-move"] == "1"
        former.send("move", stopping=True)
        assert scene.accept("attach").endpoint != former.endpoint
        scene.stream.grant(enter, token=5)
        scene.stream.attached()
        scene.settle()
    assert held.valid()


def test_a_session_asks_to_be_ended_without_a_leader(scene: Scene) -> None:
    scene.connect()
    assert scene.stream.metadata["hasleader"] == "true"


def test_a_client_with_one_address_offers_no_move(scene: Scene) -> None:
    scene.variables = {"ETCDCTL_ENDPOINTS": scene.server.endpoints[0]}
    scene.connect()
    assert "holdfast-can-move" not in scene.stream.metadata


def test_a_client_that_is_asked_to_move_works_until_a_member_accepts(scene: Scene) -> None:
    scene.connect()
    scene.server.accepts_sessions.clear()
    scene.stream.send("move", stopping=True)
    scene.approaches().take("an attempt", lambda it: it != scene.stream.endpoint)
    scene.hold("a", token=5)
    assert scene.driver.result("status")


def test_a_slow_login_delays_no_renewal_and_no_release(scene: Scene) -> None:
    scene.connect(login=True, ttl=SHORT_TTL, grace=1)
    held, enter = scene.hold("a", token=5)
    token = scene.stream.metadata["token"]
    scene.server.answers_logins.clear()
    stream = scene.interrupt(UNAUTHENTICATED)
    assert stream.metadata["token"] == token
    stream.grant(enter, token=5)
    stream.attached()
    eventually("it is attached", lambda: scene.driver.result("status"))
    # The Ping has a random time. A longer jump while it is under way would make its answer late.
    scene.jump(SHORT_TTL / 7)
    if not stream.received("ping"):
        scene.jump(SHORT_TTL / 7)
    stream.expect("ping")
    held.release().succeeds()
    assert stream.expect("leave").id == enter.id
    scene.server.answers_logins.set()


def test_a_refused_call_leaves_the_session_its_token(scene: Scene) -> None:
    scene.connect(login=True)
    scene.hold("a", token=5)
    token = scene.stream.metadata["token"]
    scene.server.passwords = set()
    write = scene.driver.start("put", key="k", value="v")
    scene.server.key_calls.take("put").answer(UNAUTHENTICATED)
    write.fails("unauthenticated")
    assert scene.interrupt().metadata["token"] == token


def test_a_slow_start_opens_one_connection_to_each_member(scene: Scene) -> None:
    scene.server.names_cluster.clear()
    scene.launch(login=True)
    connect = scene.driver.start("connect", owner="a")
    if scene.client != "go":
        # These connect at their first use.
        connect.succeeds()
        scene.driver.acquire(lock("a"))
    members = len(scene.server.endpoints)
    eventually("all members are asked", lambda: len(scene.server.askers) == members)
    # A second attempt begins in this time, and the limit for a read ends. Nothing announces either.
    time.sleep(2.2)
    scene.server.names_cluster.set()
    scene.accept("open")
    assert len(scene.server.askers) == members


def test_a_proxy_without_a_route_ends_no_loop_or_read(scene: Scene) -> None:
    no_route = Status(grpc.StatusCode.UNIMPLEMENTED, text="")
    scene.connect()
    read = scene.driver.start("get", key="k")
    for status in (no_route, None):
        scene.server.key_calls.take("get").answer(status)
    read.succeeds()
    loop = scene.driver.start("lead", name="e", value="v")
    scene.stream.expect("enter")
    scene.interrupt(no_route).attached()
    scene.stream.grant(scene.stream.expect("enter"), token=5)
    loop.granted()


def test_a_session_uses_a_connection_of_the_census(single: Cluster) -> None:
    for client in MULTIPLEXING_CLIENTS:
        proxies = [single.proxy(single.endpoints[0]) for _ in range(3)]
        single.connect(client, proxies, timeout=200).hold(lock(client))
        assert [len(proxy.accepted) for proxy in proxies] == [1, 1, 1], client


def test_the_command_logs_in_once() -> None:
    with Scene("command") as scene:
        variables = {
            "ETCDCTL_ENDPOINTS": ",".join(scene.server.endpoints),
            "ETCDCTL_USER": f"app:{PASSWORD}",
        }
        command = [PROGRAM, "lock", "a", "--ttl=600s", "--endpoint-order=listed", "--", "cat"]
        scene.driver = Driver("command", variables, command)
        stream = scene.accept("open")
        stream.grant(stream.expect("enter"), token=5)
        check = scene.server.key_calls.take("its check of fences")
        assert check.metadata["token"] == stream.metadata["token"]
        assert len(scene.server.logins) == 1
