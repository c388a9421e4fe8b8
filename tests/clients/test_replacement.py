"""A holder gives up a cluster that was replaced, but never for one stray member."""

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from holdfast_client.testing import Member

from cluster import Cluster, Proxy
from drivers import CLIENTS, LISTED_ORDER, PROGRAM, Call, lock
from inbox import eventually, now, patience
from middleboxes import Balancer
from test_networks import balancer as start_proxy

# No hold ends by its own deadline while a test waits.
TTL = 600
# An inquiry takes 8 s.
BEYOND_AN_INQUIRY_SECONDS = 11
ELECTION_SECONDS = 2
LONGEST_PAUSE_SECONDS = 20


@pytest.fixture
def other(monkeypatch: pytest.MonkeyPatch) -> Iterator[Member]:
    monkeypatch.setenv("HOLDFAST_BIN", PROGRAM)
    with Member() as member:
        yield member


def holders_via(cluster: Cluster, *proxies: Proxy) -> list[Call]:
    drivers = cluster.connect_all(list(proxies), ttl=TTL, timeout=5)
    return [driver.hold(lock(driver.client)) for driver in drivers]


class StrayBehindBalancer:
    """Holders and waiters whose only address can lead to member 0 or to another cluster."""

    def __init__(self, cluster: Cluster, other: Member) -> None:
        self.true = cluster.proxy(cluster.endpoints[0])
        self.stray = cluster.proxy(other.endpoint)
        self.balancer = cluster.enter_context(closing(Balancer(self.true)))
        self.holders = holders_via(cluster, self.balancer)
        drivers = cluster.connect_all([self.balancer], ttl=TTL, timeout=5)
        self.waiters = [driver.acquire(lock(driver.client)) for driver in drivers]
        for client in CLIENTS:
            cluster.await_places(client, 2)

    def show_only_the_stray(self) -> None:
        """As a health check does during an election. Afterwards both get connections."""
        self.balancer.balance(self.stray)
        began = now()
        for call in self.holders + self.waiters:
            call.driver.log.next("stray_endpoint")
        self.check_until(began + ELECTION_SECONDS)
        self.balancer.balance(self.stray, self.true)

    def check_until(self, end: float) -> None:
        def is_over() -> bool:
            for held, waiter in zip(self.holders, self.waiters, strict=True):
                assert not held.seen("cancelled"), f"{held.driver} has given up"
                assert not waiter.seen("granted"), f"{waiter.driver} has joined the stray"
            return now() >= end

        eventually("the time is over", is_over)


def test_a_holder_gives_up_a_replaced_cluster(single: Cluster, other: Member) -> None:
    (proxy,) = single.proxies()
    holders = holders_via(single, proxy)
    proxy.lead_to(other.endpoint)
    for held in holders:
        held.fails("lost")
        held.driver.log.next("cluster_changed")
        held.guard("put", key="k", value="v").fails("stale", "lost")
        held.driver.hold(lock(held.driver.client))


def test_a_result_is_not_offered_to_the_new_cluster(single: Cluster, other: Member) -> None:
    (proxy,), rival = single.proxies(), other.connect(ttl=TTL, timeout=60)
    calls = []
    for driver in single.connect_all([proxy], ttl=TTL, timeout=5):
        calls.append(call := driver.start("once", name=driver.client, run="1"))
        call.granted()
        # The new cluster gives the same token to another holder, so its fence would pass.
        assert rival.lock(driver.client).acquire().token == call.token
        rival.put(f"{driver.client}.once/1", "of the rival")
    proxy.lead_to(other.endpoint)
    for call in [it.release() for it in calls]:
        call.fails("unrecorded", "lost")
        assert rival.get(f"{call.driver.client}.once/1") == b"of the rival"


@pytest.mark.parametrize("has_led", [True, False])
@pytest.mark.parametrize("has_the_sessions", [True, False])
def test_an_old_member_without_a_quorum_keeps_no_holder_working(
    cluster: Cluster, other: Member, has_led: bool, has_the_sessions: bool
) -> None:
    proxies = cluster.proxies()
    survivor = (cluster.leader() + (0 if has_led else 1)) % len(proxies)
    replaced = [member for member in range(len(proxies)) if member != survivor]
    order = [survivor, *replaced] if has_the_sessions else [*replaced, survivor]
    cluster.variables |= LISTED_ORDER
    holders = holders_via(cluster, *(proxies[member] for member in order))
    for member in replaced:
        cluster.do("kill", member=member)
        proxies[member].lead_to(other.endpoint)
    for held in holders:
        held.fails("lost")
    # The old member still keeps the clients from following.
    for write in [held.driver.start("put", key="k", value="v") for held in holders]:
        write.fails("unavailable", "unknown")
        assert not write.driver.log.seen("cluster_changed")


def test_a_stray_beside_a_silent_member_changes_nothing(single: Cluster, other: Member) -> None:
    scene = StrayBehindBalancer(single, other)
    scene.true.cut()
    scene.show_only_the_stray()
    scene.check_until(now() + BEYOND_AN_INQUIRY_SECONDS)
    scene.true.heal()
    for held, waiter in zip(scene.holders, scene.waiters, strict=True):
        held.release().succeeds()
        # The balancer may choose the stray again after each of several pauses.
        with patience(10 * LONGEST_PAUSE_SECONDS):
            assert waiter.granted()["token"] > held.token
        assert not waiter.driver.log.seen("cluster_changed")


def test_a_stray_beside_a_leaderless_member_changes_nothing(
    cluster: Cluster, other: Member
) -> None:
    scene = StrayBehindBalancer(cluster, other)
    for member in (1, 2):
        cluster.do("kill", member=member)
    scene.show_only_the_stray()
    before = len(scene.stray.accepted)
    eventually("the stray is reached again", lambda: len(scene.stray.accepted) > before)
    scene.check_until(now() + BEYOND_AN_INQUIRY_SECONDS)


def test_an_inquiry_does_not_take_every_turn_of_the_true_member(
    single: Cluster, other: Member, client: str
) -> None:
    true, stray = single.proxy(single.endpoints[0]), single.proxy(other.endpoint)
    balancer = single.enter_context(closing(Balancer(true)))
    driver = single.connect(client, [balancer], ttl=12)
    driver.hold(lock("a")).release().succeeds()
    true.refuses = True
    balancer.balance(true)
    # The session's pauses, of up to a third of its TTL, then outlast that of the inquiry.
    time.sleep(2 * ELECTION_SECONDS)
    balancer.balance(stray, true)
    true.refuses = False
    driver.hold(lock("b"))


def test_a_stray_that_gets_every_second_call_is_passed_over(
    single: Cluster, other: Member, tmp_path: Path, client: str
) -> None:
    """nginx chooses for each call, so the stray gets every second Attach."""
    true, stray = (single.proxy(single.endpoints[0]) for _ in range(2))
    url = start_proxy(single, "nginx", tmp_path, true.url, stray.url)
    front = single.proxy(url)
    driver = single.connect(client, [front], ttl=TTL)
    held = driver.hold(lock("a"))
    front.cut()
    stray.lead_to(other.endpoint)
    front.lead_to(url)
    front.heal()
    driver.log.next("disconnected")
    driver.hold(lock("b"), wait=20)
    for _ in range(3):
        held.guard("put", key="k", value="v").succeeds()
    assert other.connect().get("k") is None


@pytest.mark.parametrize("error", ["invalid", "unavailable"])
def test_a_stray_behind_a_balancer_attracts_no_new_client(
    single: Cluster, other: Member, error: str
) -> None:
    true, stray = single.proxy(single.endpoints[0]), single.proxy(other.endpoint)
    # With the long timeout, the start waits for all answers even on a busy machine.
    timeout = 200
    if error == "unavailable":
        true.cut()
        timeout = 2
    for client in CLIENTS:
        balancer = single.enter_context(closing(Balancer(stray, true, true)))
        driver = single.launch(client, [balancer])
        done = driver.start("connect", ttl=10, grace=2, owner=client, timeout=timeout).next("done")
        if not done.get("error"):
            done = driver.acquire(lock(client), wait=0).next("done", "granted")
        assert done.get("error") == error, driver
