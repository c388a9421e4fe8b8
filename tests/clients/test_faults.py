"""All clients at once, while members or the clients themselves are killed, paused and cut off."""

import signal
import time
from collections.abc import Iterator

import pytest

from cluster import DEFAULT_TIMEOUTS, MEMBERS, RecommendedCluster
from drivers import CLIENTS, PROGRAM, lock
from inbox import PATIENCE, now

# Seconds. A new cluster would grant more, which leaves more margin, and makes each test longer.
TTL = 10
# Longer than the limit for TCP, and than the first hedging delays.
QUEUE_SECONDS = 7


@pytest.fixture
def cluster() -> Iterator[RecommendedCluster]:
    with RecommendedCluster(*CLIENTS, "during-", "election/", "queue/", "job/", "data") as cluster:
        yield cluster


@pytest.mark.parametrize(
    "fault", [pytest.param("kill", marks=pytest.mark.quick), "pause", "stop", "cut"]
)
def test_holders_waiters_and_observers_outlast_the_loss_of_their_member(
    cluster: RecommendedCluster, fault: str
) -> None:
    leader = cluster.leader()
    proxies = cluster.proxies()
    for member, proxy in enumerate(proxies):
        proxy.refuses = member != leader
    drivers = [cluster.connect_with_defaults(client, proxies, ttl=TTL) for client in CLIENTS]
    holders = [driver.hold(lock(driver.client)) for driver in drivers]
    variables = {"ETCDCTL_ENDPOINTS": ",".join(it.url for it in proxies), **DEFAULT_TIMEOUTS}
    job = ("sh", "-c", "echo runs; exec sleep 600")
    command = cluster.spawn(PROGRAM, "lock", "job", f"--ttl={TTL}s", "--", *job, **variables)
    assert command.stdout
    assert command.stdout.readline() == "runs\n"
    observers = [driver.start("observe", name="election") for driver in drivers]
    for observer in observers:
        observer.next("leader")
    gate = drivers[0].hold(lock("queue"))
    waiters = []
    for driver in drivers:
        waiters.append(driver.acquire(lock("queue")))
        cluster.await_places("queue", len(waiters) + 1)

    def count_connections_elsewhere() -> int:
        return sum(len(proxy.accepted) for proxy in proxies if proxy is not proxies[leader])

    refused = count_connections_elsewhere()
    for proxy in proxies:
        proxy.refuses = False
    if fault == "cut":
        proxies[leader].cut()
    else:
        cluster.do(fault, member=leader)
    struck_at = now()
    # These commands are lost with the member, or delivered late.
    during = [driver.acquire(lock(f"during-{driver.client}")) for driver in drivers]
    for call in during:
        call.granted()
        call.release().succeeds()
    assert fault == "cut" or cluster.leader() != leader
    assert count_connections_elsewhere() >= refused + len(drivers), "a client has not moved"
    # The waiters have kept their places: their tokens are older than the fault.
    gate.release().succeeds()
    for waiter in waiters:
        assert waiter.granted()["token"] < min(call.token for call in during)
        waiter.release().succeeds()
    # From then on, only a renewal after the fault can have kept a lock.
    time.sleep(max(0, struck_at + TTL - now()))
    for held in holders:
        held.guard("put", key="data", value=held.driver.client).succeeds()
    assert command.poll() is None, "the command has lost its lock"
    drivers[0].start("lead", name="election", value="elected")
    for observer in observers:
        while observer.next("leader")["value"] != "elected":
            pass

    proxies[leader].heal()
    if fault != "cut":
        cluster.do("resume" if fault == "pause" else "restart", member=leader)
    for held in holders:
        cluster.await_places(f"during-{held.driver.client}", 0)
        held.release().succeeds()


def test_a_holder_that_is_cut_off_stops_before_its_successor_starts(
    cluster: RecommendedCluster,
) -> None:
    proxies = cluster.proxies()
    successor = cluster.connect_with_defaults(CLIENTS[0])
    drivers = [cluster.connect_with_defaults(client, proxies, ttl=TTL) for client in CLIENTS]
    holders = [driver.hold(lock(driver.client)) for driver in drivers]
    waiters = [successor.acquire(lock(client)) for client in CLIENTS]
    for proxy in proxies:
        proxy.cut()
    for held, waiter in zip(holders, waiters, strict=True):
        assert held.next("stopped")["at"] < waiter.granted()["at"]
        held.fails("lost")
        waiter.release().succeeds()

    again = [driver.acquire(lock(driver.client)) for driver in drivers]
    for proxy in proxies:
        proxy.heal()
    for call, waiter in zip(again, waiters, strict=True):
        assert call.granted()["token"] > waiter.token


def test_clients_without_holds_keep_their_turns_at_overloaded_members(
    cluster: RecommendedCluster,
) -> None:
    proxies = cluster.proxies()
    owner = cluster.connect_with_defaults(CLIENTS[0])
    names = [*CLIENTS, "queue"]
    gates = [owner.hold(lock(name)) for name in names]
    drivers = [cluster.connect_with_defaults(client, proxies, ttl=TTL) for client in CLIENTS]
    waiters = [driver.acquire(lock(driver.client)) for driver in drivers]
    variables = {"ETCDCTL_ENDPOINTS": ",".join(it.url for it in proxies), **DEFAULT_TIMEOUTS}
    command = cluster.spawn(PROGRAM, "lock", "queue", "--wait=10m", "--", "true", **variables)
    for name in names:
        cluster.await_places(name, 2)
    for proxy in proxies:
        proxy.queue_seconds = QUEUE_SECONDS
    struck_at = now()
    for proxy, endpoint in zip(proxies, cluster.endpoints, strict=True):
        proxy.lead_to(endpoint)
    for gate in gates:
        gate.release().succeeds()
    for waiter in waiters:
        assert waiter.granted()["at"] > struck_at + QUEUE_SECONDS
    assert command.wait(PATIENCE.get()) == 0


def test_a_paused_holder_is_replaced_and_cannot_write(cluster: RecommendedCluster) -> None:
    successor = cluster.connect_with_defaults(CLIENTS[-1])
    holders = []
    for client in CLIENTS:
        driver = cluster.connect_with_defaults(client, ttl=TTL)
        holders.append(driver.hold(lock(client)))
        driver.process.send_signal(signal.SIGSTOP)
    for held in holders:
        driver = held.driver
        new = successor.hold(lock(driver.client))
        new.guard("put", key="data", value="new").succeeds()
        # The driver reads these first when it continues.
        valid, late = held.guard("valid"), held.guard("put", key="data", value="late")
        driver.process.send_signal(signal.SIGCONT)
        assert not valid.succeeds()["valid"]
        late.fails("stale", "lost")
        held.fails("lost")
        assert new.guard("get", key="data").succeeds()["value"] == "new"


def test_leaders_stop_without_a_quorum_and_campaign_again_after_a_restart(
    cluster: RecommendedCluster,
) -> None:
    drivers = [cluster.connect_with_defaults(client, ttl=TTL) for client in CLIENTS]
    loops = [driver.start("lead", name=driver.client, value="v") for driver in drivers]
    tokens = [loop.granted()["token"] for loop in loops]
    leader = cluster.leader()
    followers = [member for member in range(MEMBERS) if member != leader]
    for member in followers:
        cluster.do("kill", member=member)
    for loop in loops:
        loop.next("cancelled")
    cluster.do("kill", member=leader)
    for member in range(MEMBERS):
        cluster.do("spawn", member=member)
    for loop, token in zip(loops, tokens, strict=True):
        assert loop.granted()["token"] > token
