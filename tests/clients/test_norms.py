"""Rare situations in which libraries could easily disagree."""

import os
import random
from uuid import uuid4

import pytest

import test_drain
from cluster import Cluster
from drivers import CLIENTS, Driver, lock, read, semaphore
from inbox import eventually
from scene import GRACE, UNTIL, Scene
from test_keys import await_update
from test_once import once, working

member, rival, name = test_drain.member, test_drain.rival, test_drain.name
on_shared_member = pytest.mark.xdist_group("norms")

DEFAULT_PORT = 2379
# Seconds.
WATCHDOG = 8
SHARD_PAUSE = 1
# No encoding of text has this, and JSON would have to escape it.
BINARY = bytes([0xFF, 0xC0, 0x80, 0xED, 0xA0, 0x80, *range(256)]).hex()


@on_shared_member
@pytest.mark.parametrize("scheme", ["", "http://"])
def test_an_endpoint_without_a_port_has_that_of_etcd(
    member: Cluster, client: str, name: str, scheme: str
) -> None:
    host = ".".join(["127", *(str(random.randrange(2, 255)) for _ in range(3))])
    member.proxy(member.endpoints[0], host, DEFAULT_PORT)
    member.connect(client, ETCDCTL_ENDPOINTS=scheme + host).hold(lock(name))


@on_shared_member
def test_a_wait_fails_if_its_key_is_deleted(
    member: Cluster, rival: Driver, client: str, name: str
) -> None:
    rival.hold(lock(name))
    (holder,) = member.places(name)
    waiter = member.connect(client).acquire(lock(name))
    member.await_places(name, 2)
    (key,) = set(member.places(name)) - {holder}
    member.etcdctl("del", key)
    waiter.fails("lost")
    assert member.places(name) == [holder]


@on_shared_member
def test_the_work_of_a_shard_runs_again_after_it_has_returned(
    member: Cluster, client: str, name: str
) -> None:
    shards = member.connect(client).start("shards", name=name, member="a", count=1)
    shards.granted()
    stopped = shards.release().next("stopped")
    assert shards.granted()["at"] - stopped["at"] >= 0.9 * SHARD_PAUSE
    assert not shards.seen("cancelled")


@on_shared_member
def test_a_failure_that_cannot_be_recorded_is_still_the_error_of_the_work(
    member: Cluster, client: str, name: str
) -> None:
    proxy = member.proxy(member.endpoints[0])
    driver = member.connect(client, [proxy])
    call = working(once(driver, "1", name, fail=True, retry_pause=0.01))
    # The loss then cannot stop the work.
    proxy.cut()
    member.etcdctl("del", "--prefix", f"{name}/")
    call.release().next("stopped")
    proxy.heal()
    assert call.fails("other")["message"] == "the work has failed"
    driver.log.next("unrecorded")


def test_the_watchdog_takes_only_the_lock_of_work_without_progress(scene: Scene) -> None:
    scene.connect(watchdog=WATCHDOG * 10)
    stuck, enter = scene.hold("stuck", token=5)
    busy, _ = scene.hold("busy", token=6)
    while not stuck.seen("cancelled"):
        assert scene.age() < UNTIL / 2, "the watchdog has not fired"
        busy.guard("progress").succeeds()
        scene.ping(after=WATCHDOG * 2)
        scene.settle()
    stuck.fails("lost")
    assert scene.stream.expect("leave").id == enter.id
    busy.guard("progress").succeeds()
    scene.ping(after=WATCHDOG * 2)
    assert busy.valid()


@on_shared_member
def test_the_lock_of_hung_work_is_freed_although_the_session_lasts(
    member: Cluster, rival: Driver, client: str, name: str
) -> None:
    driver = member.launch(client)
    driver.run("connect", ttl=12, grace=1, watchdog=WATCHDOG, owner=client)
    stuck, busy = (driver.hold(lock(f"{name}-{it}"), linger=True) for it in ("stuck", "busy"))
    successor = rival.acquire(lock(f"{name}-stuck"))
    eventually(
        "it is free", lambda: busy.guard("progress").succeeds() and successor.seen("granted")
    )
    assert stuck.next("cancelled")["at"] < successor.granted()["at"]
    assert busy.valid()
    stuck.release().fails("lost")
    busy.release().succeeds()


@pytest.mark.parametrize("cause", ["transfer", "grace", "close"])
def test_work_that_was_told_to_stop_may_still_write(scene: Scene, cause: str) -> None:
    scene.connect()
    term = scene.driver.start("lead", name="e", value="v", linger=True)
    scene.stream.grant(enter := scene.stream.expect("enter"), token=5)
    term.granted()
    if cause == "transfer":
        scene.stream.send("asked", id=enter.id)
    elif cause == "grace":
        scene.server.renews = False
        scene.jump(UNTIL - GRACE + 1)
    else:
        scene.driver.start("close")
    term.next("cancelled")
    write = term.guard("put", key="offset", value="v")
    scene.server.key_calls.take("put").answer()
    write.succeeds()


@on_shared_member
def test_a_close_that_no_member_answers_fails(member: Cluster, client: str, name: str) -> None:
    proxy = member.proxy(member.endpoints[0])
    driver = member.connect(client, [proxy], timeout=5)
    driver.hold(lock(name))
    proxy.cut()
    driver.start("close").fails("unavailable")


def test_etcd_is_refused_with_a_clear_error() -> None:
    with Cluster(members=1, program=os.environ["ETCD"]) as etcd:
        for client in CLIENTS:
            driver = etcd.launch(client)
            done = driver.start("connect", owner=client, timeout=5).next("done")
            if not done.get("error"):
                done = driver.acquire(lock("a"), wait=5).next("granted", "done")
            assert "etcd" in done.get("message", ""), (client, done)
        assert not etcd.etcdctl("get", "--prefix", "")


@on_shared_member
def test_work_that_requests_its_own_lock_gets_an_error(member: Cluster, client: str) -> None:
    driver = member.connect(client)
    for kind in (lock, read):
        name = uuid4().hex
        assert name in driver.hold(kind(name), then=name).release().fails("invalid")["message"]
        # Another task of the client simply waits.
        held = driver.hold(kind(name))
        other = driver.acquire(lock(name))
        member.await_places(name, 2)
        held.release().succeeds()
        other.granted()


@on_shared_member
def test_a_forced_release_stops_the_work_with_its_reason(
    member: Cluster, client: str, name: str
) -> None:
    driver = member.connect(client, ttl=3600)
    calls = {
        f"{name}-lock": driver.acquire(lock(f"{name}-lock")),
        f"{name}-permit": driver.acquire(semaphore(f"{name}-permit", 2)),
        f"{name}-job": once(driver, "1", f"{name}-job"),
    }
    for held, call in calls.items():
        token, reason = str(call.granted()["token"]), f"stück {held[-3:]}"
        member.holdfast("locks", "release", held, "--token", token, "--reason", reason)
        call.next("cancelled")
        assert reason in call.fails("lost")["message"]
        assert reason in driver.log.next("lost")["text"]


@on_shared_member
def test_values_are_bytes(member: Cluster, rival: Driver, client: str, name: str) -> None:
    driver, binary = member.connect(client), {"value": BINARY, "hex": True}
    streams = [driver.start(do, key=f"{name}/", hex=True) for do in ("watch", "view")]
    held = driver.hold(lock(f"{name}-lock"))
    rival.run("put", key=f"{name}/foreign", **binary)
    driver.run("put", key=f"{name}/plain", **binary)
    driver.run("publish", key=f"{name}/published", **binary)
    held.guard("put", key=f"{name}/fenced", **binary).succeeds()
    values = {f"{name}/{it}": BINARY for it in ("foreign", "plain", "published", "fenced")}
    for reader in (driver, rival):
        assert reader.run("list", key=f"{name}/", hex=True)["values"] == values
    for fence in ({}, {"hold": held.id}):
        assert driver.run("get", key=f"{name}/foreign", hex=True, **fence)["value"] == BINARY
    for stream in streams:
        await_update(stream, values=values)

    observer = driver.start("observe", name=f"{name}-election", hex=True)
    term = driver.start("lead", name=f"{name}-election", **binary)
    term.granted()
    while observer.next("leader")["value"] != BINARY:
        pass
    term.guard("proclaim", value=BINARY[2:], hex=True).succeeds()
    assert observer.next("leader")["value"] == BINARY[2:]
