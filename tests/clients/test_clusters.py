"""A client stays with its cluster, and follows one that has replaced it."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from holdfast_client.testing import Member

from cluster import Cluster, await_listener, free_port
from drivers import CLIENTS, LISTED_ORDER, PROGRAM, lock
from inbox import eventually


@pytest.fixture
def twins(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Member, Member]]:
    """Two clusters that differ only in their incarnation."""
    monkeypatch.setenv("HOLDFAST_BIN", PROGRAM)
    with Member() as one, Member() as other:
        yield one, other


def test_endpoints_of_two_clusters_are_an_error(
    single: Cluster, twins: tuple[Member, Member]
) -> None:
    both = {"ETCDCTL_ENDPOINTS": ",".join(member.endpoint for member in twins)}
    for client in CLIENTS:
        driver = single.launch(client, **both)
        done = driver.start("connect", ttl=600, grace=2, owner=client, timeout=60).next("done")
        done = done if done.get("error") else driver.acquire(lock("a")).next("done")
        assert done["error"] == "invalid"
        assert twins[1].endpoint.removeprefix("http://") in done["message"]


def test_nothing_is_done_at_a_stray_endpoint(single: Cluster, twins: tuple[Member, Member]) -> None:
    home, stray = twins
    proxies = [single.proxy(home.endpoint) for _ in range(3)]
    gate = home.connect(ttl=600).lock("a").acquire()
    drivers = single.connect_all(proxies, timeout=5)
    waiters = [driver.acquire(lock("a")) for driver in drivers]
    urls = ",".join(proxy.url for proxy in proxies)
    command = single.spawn(
        "sh",
        "-c",
        '"$0" lock a --ttl 60s -- echo ran 2>&1',
        PROGRAM,
        ETCDCTL_ENDPOINTS=urls,
        ETCDCTL_COMMAND_TIMEOUT="",
    )
    observer = home.connect()
    eventually("all wait", lambda: observer.queue("a").waiting == len(waiters) + 1)

    # The silence of two endpoints is no evidence that the third is right.
    for proxy in proxies:
        proxy.refuses = proxy is not proxies[2]
        proxy.lead_to(home.endpoint if proxy.refuses else stray.endpoint)
    for driver in drivers:
        assert str(proxies[2].port) in driver.log.next("stray_endpoint")["text"]
    assert any(
        f":{proxies[2].port}" in line and "another cluster" in line for line in command.stdout
    )
    for write in [driver.start("put", key="k", value="v") for driver in drivers]:
        write.fails("unavailable")
    # Nor do two outvote one that still answers.
    proxies[0].refuses = False
    for driver in drivers:
        eventually("it is back", lambda driver=driver: driver.result("status"))
    proxies[1].lead_to(stray.endpoint)
    proxies[1].refuses = False
    proxies[0].lead_to(home.endpoint)
    for waiter in waiters:
        waiter.driver.run("put", key="k", value="v")
        assert not waiter.seen("granted")
        waiter.release()
    gate.release()
    for waiter in waiters:
        waiter.succeeds()
        assert not waiter.driver.log.seen("cluster_changed")
    assert command.wait() == 0
    assert next(iter(stray.connect().watch(""))).revision == 1


def test_a_new_cluster_is_followed_after_the_holds_have_ended(
    single: Cluster, twins: tuple[Member, Member]
) -> None:
    old, new = twins
    proxy, seed = single.proxy(old.endpoint), old.connect()
    for _ in range(50):
        seed.transact({"config/gone": "1", "config/kept": "1"})
    new.connect().transact({"config/kept": "1", "config/new": "2"})
    drivers = single.connect_all([proxy], ttl=10)
    holders = [driver.hold(lock(driver.client), linger=True) for driver in drivers]
    watches = [driver.start("watch", key="config/") for driver in drivers]
    for watch in watches:
        watch.next("update")
        watch.driver.run("publish", key=f"alive/{watch.driver.client}", value="v")
    proxy.lead_to(new.endpoint)
    later = [driver.acquire(lock(f"later-{driver.client}")) for driver in drivers]
    for held, watch, call in zip(holders, watches, later, strict=True):
        assert held.next("cancelled")["at"] < call.granted()["at"]
        held.driver.log.next("cluster_changed")
        held.driver.log.next("tokens_went_back")
        held.guard("put", key="k", value="v").fails("stale", "lost")
        while (update := watch.next("update"))["stale"]:
            pass
        assert update["changes"] == {"config/gone": None, "config/new": "2"}
    eventually(
        "all are published again",
        lambda: drivers[0].run("list", key="alive/")["count"] == len(drivers),
    )


def test_a_restored_cluster_is_followed(single: Cluster, tmp_path: Path) -> None:
    (proxy,) = single.proxies()
    single.etcdctl("put", "config/a", "saved")
    single.holdfast("snapshot", "save", tmp_path / "backup").check_returncode()
    single.etcdctl("put", "config/b", "later")
    watches = [driver.start("watch", key="config/") for driver in single.connect_all([proxy])]
    for watch in watches:
        assert watch.next("update")["count"] == 2
    port, data = free_port(), f"--data-dir={tmp_path / 'data'}"
    url, peers = f"http://127.0.0.1:{port}", f"--listen-peer-urls=http://127.0.0.1:{free_port()}"
    single.holdfast("restore", tmp_path / "backup", data).check_returncode()
    single.spawn(
        PROGRAM, data, peers, f"--listen-client-urls={url}", f"--advertise-client-urls={url}"
    )
    await_listener(port)
    proxy.lead_to(url)
    for watch in watches:
        while not (update := watch.next("update"))["changes"]:
            pass
        assert (update["changes"], update["values"]) == ({"config/b": None}, {"config/a": "saved"})
        watch.driver.hold(lock(watch.driver.client))


def test_an_etcd_or_a_silent_endpoint_in_the_list_is_passed_over(single: Cluster) -> None:
    with Cluster(members=1, program=os.environ["ETCD"]) as etcd:
        silent = single.proxy(single.endpoints[0])
        silent.cut()
        # The clients must meet both before the member.
        urls = ",".join([*etcd.endpoints, silent.url, *single.endpoints])
        # With this TTL and timeout, waiting for the silent one would fail the test.
        drivers = [
            single.launch(client, ETCDCTL_ENDPOINTS=urls, **LISTED_ORDER) for client in CLIENTS
        ]
        for call in [
            it.start("connect", ttl=600, grace=2, owner="a", timeout=160) for it in drivers
        ]:
            call.succeeds()
        for held in [driver.acquire(lock(driver.client)) for driver in drivers]:
            held.granted()
            held.guard("put", key=f"data/{held.driver.client}", value="v").succeeds()
            held.driver.log.next("stray_endpoint")
        assert len(single.places("data")) == len(CLIENTS)
        assert not etcd.etcdctl("get", "--prefix", "")


def test_calls_do_not_leave_the_cluster_of_an_attached_session(
    single: Cluster, twins: tuple[Member, Member]
) -> None:
    home, other = twins
    drivers = single.connect_all(timeout=5, ETCDCTL_ENDPOINTS=home.endpoint)
    for driver in drivers:
        driver.hold(lock("a")).release().succeeds()
        driver.run("set_endpoints", value=other.endpoint)
    for write in [driver.start("put", key="k", value="v") for driver in drivers]:
        write.fails("unavailable")
    assert other.connect().get("k") is None
