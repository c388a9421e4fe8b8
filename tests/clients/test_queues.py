"""Nothing that has died, was removed or has finished keeps a lock, and loops outlast an outage."""

import time

import pytest

from cluster import Cluster
from drivers import CLIENTS, lock
from inbox import now
from test_abilities import remove_waiter
from test_keys import compact

# Seconds. No lease ends while a test waits.
TTL = 3600
# The member removes the waiters of a client that has been absent for 3 s.
BEYOND_ABSENCE = 6
TRIES = 20
WAITERS = 100
# The leader and the renewals of one session add at most so many entries in a second.
OTHER_ENTRIES = 2


def test_a_killed_waiter_does_not_stop_its_lock_and_a_killed_holder_keeps_it(
    single: Cluster,
) -> None:
    rival, rounds = single.connect("threads"), []
    for victim in single.connect_all(ttl=TTL):
        gate = rival.hold(lock(victim.client))
        victim.hold(lock(f"held-{victim.client}"))
        victim.acquire(lock(victim.client))
        single.await_places(victim.client, 2)
        rounds.append((victim, gate, rival.acquire(lock(victim.client))))
        single.await_places(victim.client, 3)
    for victim, _, _ in rounds:
        victim.kill()
    # Nothing announces that the member has noticed the end of the connections.
    time.sleep(1)
    for _, gate, _ in rounds:
        gate.release()
    for _, _, successor in rounds:
        successor.granted()
    for call in [rival.acquire(lock(f"held-{it}"), wait=BEYOND_ABSENCE) for it in CLIENTS]:
        call.fails("busy")


@pytest.mark.parametrize("do", ["acquire", "once"])
def test_a_waiter_that_was_removed_while_it_reconnected_stays_removed(
    single: Cluster, client: str, do: str
) -> None:
    held, (proxy,) = single.connect("threads").hold(lock("a")), single.proxies()
    driver = single.connect(client, [proxy])
    waiter = driver.start(do, wants=[lock("a")], name="a", run="1", retry_pause=0.01)
    single.await_places("a", 2)
    proxy.cut()
    remove_waiter(single, "a")
    compact(single)
    held.release().succeeds()
    # The message about the removal is lost with its connection.
    proxy.lead_to(single.endpoints[0])
    proxy.heal()
    done = waiter.next("granted", "done")
    assert (done.get("error"), "superseded" in done.get("message", "")) == ("lost", True), done
    assert not single.places("a")


def test_a_try_succeeds_after_the_last_holder_has_finished(cluster: Cluster) -> None:
    # Each client has another member than the one before it.
    drivers = [
        cluster.connect(client, ETCDCTL_ENDPOINTS=cluster.endpoints[number % 2])
        for number, client in enumerate(CLIENTS * 2)
    ]
    for _ in range(TRIES):
        for driver in drivers:
            driver.hold(lock("a"), wait=0).release().succeeds()
    for driver in drivers:
        held = driver.hold(lock("a"))
        held.release().succeeds()
        held.guard("wait_released").succeeds()
        assert not cluster.places("a")


def test_loops_outlast_an_error_of_the_library_in_their_work(single: Cluster) -> None:
    loops = []
    for driver in single.connect_all(ttl=TTL, timeout=5):
        name = driver.client
        loops.append(driver.start("lead", name=name, value="v", then_put="k"))
        loops.append(driver.start("shards", name=f"g-{name}", member="m", count=1, then_put="k"))
    for loop in loops:
        loop.granted()
    single.do("kill", member=0)
    for loop in loops:
        loop.release()
    for loop in loops:
        loop.next("stopped")
    single.do("spawn", member=0)
    for loop in loops:
        loop.granted()
        loop.guard("put", key="k", value="after").succeeds()


def test_idle_waiters_commit_nothing_and_a_hand_over_takes_one_entry(
    single: Cluster, client: str
) -> None:
    driver = single.connect(client)
    gate = driver.hold(lock("a"))
    # Their work returns as soon as it begins.
    waiters = [driver.acquire(lock("a")).release() for _ in range(WAITERS)]
    single.await_places("a", WAITERS + 1)
    began, before = now(), single.applied()
    time.sleep(BEYOND_ABSENCE)
    gate.release()
    for waiter in waiters:
        waiter.succeeds()
    assert single.applied() - before <= WAITERS + 1 + OTHER_ENTRIES * (now() - began)
