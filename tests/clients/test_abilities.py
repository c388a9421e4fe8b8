"""Every client has the same abilities, on a healthy cluster."""

from base64 import b64encode
from collections.abc import Iterator

import pytest

from cluster import LONG_TTL, Cluster
from drivers import CLIENTS, Call, Driver, lock, read, semaphore

pytestmark = pytest.mark.xdist_group("abilities")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def drivers(cluster: Cluster) -> dict[str, Driver]:
    return dict(zip(CLIENTS, cluster.connect_all(), strict=True))


@pytest.fixture
def driver(drivers: dict[str, Driver], client: str) -> Driver:
    return drivers[client]


@pytest.fixture
def other(drivers: dict[str, Driver], client: str) -> Driver:
    """A client in another language."""
    return drivers[CLIENTS[(CLIENTS.index(client) + 2) % len(CLIENTS)]]


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    return str(request.node.name)


def test_lock_try_and_wait(cluster: Cluster, driver: Driver, other: Driver, name: str) -> None:
    held = other.hold(lock(name))
    driver.acquire(lock(name), wait=0).fails("busy")
    driver.acquire(lock(name), wait=0.2).fails("busy")
    cluster.await_places(name, 1)
    waiting = driver.acquire(lock(name), wait=600)
    cluster.await_places(name, 2)
    assert not waiting.seen("granted")
    held.release().succeeds()
    assert waiting.granted()["token"] > held.token
    # Two tasks of one client exclude each other, and a try sees the client's own release.
    driver.acquire(lock(name), wait=0).fails("busy")
    waiting.release().succeeds()
    driver.hold(lock(name), wait=0).release().succeeds()
    cluster.await_places(name, 0)


def test_readers_share_and_do_not_overtake_a_writer(
    cluster: Cluster, driver: Driver, other: Driver, name: str
) -> None:
    first, second = other.hold(read(name)), driver.hold(read(name))
    assert second.grant["places"][0]["floor"] == first.token
    writer = driver.acquire(lock(name))
    cluster.await_places(name, 3)
    driver.acquire(read(name), wait=0).fails("busy")
    for reader in (first, second):
        assert not writer.seen("granted")
        reader.release().succeeds()
    assert writer.granted()["places"][0]["floor"] == writer.token


def test_a_downgrade_admits_readers_and_no_writer(driver: Driver, other: Driver, name: str) -> None:
    held = driver.hold(lock(name))
    reader = other.acquire(read(name))
    held.guard("downgrade").succeeds()
    reader.granted()
    reader.release().succeeds()
    other.acquire(lock(name), wait=0).fails("busy")
    assert held.guard("get", key="absent").succeeds()["value"] is None


def test_a_semaphore_counts_weights_and_reuses_slots(
    driver: Driver, other: Driver, name: str
) -> None:
    heavy = driver.hold(semaphore(name, 3, weight=2))
    driver.acquire(semaphore(name, 3, weight=2), wait=0).fails("busy")
    light = other.hold(semaphore(name, 3))
    driver.acquire(semaphore(name, 3), wait=0).fails("busy")
    heavy.release().succeeds()
    permits = [heavy, light, driver.hold(semaphore(name, 3)), driver.hold(semaphore(name, 3))]
    assert [permit.grant["places"][0]["slot"] for permit in permits] == [0, 1, 0, 2]


def test_several_names_are_taken_all_or_none(
    cluster: Cluster, driver: Driver, other: Driver, name: str
) -> None:
    a, b = f"{name}-a", f"{name}-b"
    held = other.hold(lock(b))
    driver.acquire(lock(a), lock(b), wait=0).fails("busy")
    assert not cluster.places(a)
    both = driver.acquire(lock(b), lock(a), linger=True)
    cluster.await_places(a, 1)
    held.release().succeeds()
    both.granted()
    # The loss of one name cancels the work, and the other stays until that has returned.
    cluster.etcdctl("del", "--prefix", f"{a}/")
    both.next("cancelled")
    other.acquire(lock(b), wait=0).fails("busy")
    both.release().fails("lost")
    other.hold(lock(b))


def await_leader(observer: Call, value: str | None, token: int | None) -> None:
    while (event := observer.next("leader"))["value"] != value:
        pass
    assert event["token"] == token


def test_lead_proclaim_and_observe(
    cluster: Cluster, driver: Driver, other: Driver, name: str
) -> None:
    observer = driver.start("observe", name=name)
    await_leader(observer, None, None)
    first = driver.start("lead", name=name, value="first")
    first.granted()
    await_leader(observer, "first", first.token)
    first.guard("proclaim", value="moved").succeeds()
    await_leader(observer, "moved", first.token)

    (key,) = cluster.places(name)
    second = other.start("lead", name=name, value="second")
    cluster.await_places(name, 2)
    cluster.etcdctl("del", key)
    first.next("cancelled")
    second.granted()
    await_leader(observer, "second", second.token)
    first.guard("proclaim", value="late").fails("stale", "lost")

    second.cancel().next("done")
    assert first.granted()["token"] > second.token
    first.cancel().next("done")
    await_leader(observer, None, None)
    observer.cancel().next("done")


def test_fenced_get_put_and_delete(cluster: Cluster, driver: Driver, name: str) -> None:
    key = f"data-of-{name}"
    held = driver.hold(lock(name))
    assert held.guard("get", key=key).succeeds()["value"] is None
    for value in ("", "zwölf"):
        held.guard("put", key=key, value=value).succeeds()
        assert held.guard("get", key=key).succeeds()["value"] == value
    held.release().succeeds()

    reader = driver.hold(read(name))
    held.guard("put", key=key, value="late").fails("stale", "lost")
    held.guard("delete", key=key).fails("stale", "lost")
    assert reader.guard("get", key=key).succeeds()["value"] == "zwölf"
    reader.release().succeeds()
    driver.hold(lock(name)).guard("delete", key=key).succeeds()
    assert not cluster.etcdctl("get", key)


def test_close_frees_all_places_at_once(cluster: Cluster, client: str, name: str) -> None:
    driver = cluster.connect(client)
    driver.hold(lock(name))
    driver.acquire(lock(name))
    cluster.await_places(name, 2)
    driver.run("close")
    assert not cluster.places(name)


def test_a_revoked_session_is_replaced(cluster: Cluster, client: str, name: str) -> None:
    driver = cluster.connect(client)
    held = driver.hold(lock(name))
    (key,) = cluster.places(name)
    waiting = driver.acquire(lock(name))
    cluster.await_places(name, 2)
    cluster.etcdctl("lease", "revoke", key.rpartition("/")[2].partition(".")[0])
    held.fails("lost")
    assert waiting.granted()["token"] > held.token


def remove_waiter(cluster: Cluster, name: str) -> None:
    """As an operator does, when one caller waits behind the holder."""
    cluster.await_places(name, 2)
    answer = cluster.post("/holdfast.v1.Locks/Get", {"name": b64encode(name.encode()).decode()})
    (waiter,) = answer["lock"]["waiters"]
    release = ["locks", "release", name, "--token", waiter["token"], "--reason", "superseded"]
    cluster.holdfast(*release).check_returncode()


@pytest.mark.parametrize("do", ["acquire", "once"])
def test_a_waiter_that_is_removed_by_force_fails_with_the_reason(
    cluster: Cluster, driver: Driver, other: Driver, name: str, do: str
) -> None:
    held = other.hold(lock(name))
    waiter = driver.start(do, wants=[lock(name)], name=name, run="1", retry_pause=0.01)
    remove_waiter(cluster, name)
    assert "superseded" in waiter.fails("lost")["message"]
    held.release().succeeds()
    cluster.await_places(name, 0)
    assert not waiter.seen("granted")


def test_messages_escape_names_owners_and_reasons(cluster: Cluster, client: str) -> None:
    raw = "\n\x1b[2J\u202e"
    name = f"{client}{raw}"
    driver = cluster.launch(client)
    driver.run("connect", ttl=LONG_TTL, owner=f"owner{raw}")
    job = driver.start("once", name=name, run="1\u202e", attempts=1, fail=True, detail=raw)
    job.granted()
    job.release().fails("other")
    ends = [
        driver.start("once", name=name, run="1\u202e", attempts=1).fails("exhausted"),
        driver.start("once", name=name, run=raw).fails("invalid"),
    ]
    held = driver.hold(lock(name))
    ends.append(driver.acquire(lock(name), wait=0).fails("busy"))
    release = ["locks", "release", name, "--token", str(held.token), "--reason", f"why{raw}"]
    cluster.holdfast(*release).check_returncode()
    ends.append(held.fails("lost"))
    for text in [driver.log.next("lost")["text"], *(it["message"] for it in ends)]:
        assert text.isprintable(), text


def test_a_leader_loop_outlasts_the_removal_of_its_candidate(
    cluster: Cluster, driver: Driver, other: Driver, name: str
) -> None:
    held = other.hold(lock(name))
    loop = driver.start("lead", name=name, value="candidate")
    remove_waiter(cluster, name)
    held.release().succeeds()
    loop.granted()
    loop.release().succeeds()


def test_a_leader_and_a_candidate_yield_to_a_transfer(
    cluster: Cluster, driver: Driver, other: Driver, name: str
) -> None:
    leader = driver.start("lead", name=name, value="leader")
    leader.granted()
    candidate = driver.start("lead", name=name, value="candidate")
    cluster.await_places(name, 2)
    chosen = other.start("lead", name=name, value="chosen")
    cluster.await_places(name, 3)
    cluster.holdfast("elections", "transfer", name, "--to", "chosen").check_returncode()
    assert leader.next("stopped")["at"] < chosen.granted()["at"]
    assert not candidate.seen("granted")
    cluster.await_places(name, 3)
    for call in (leader, candidate):
        call.cancel().next("done")
    cluster.await_places(name, 1)


def test_a_permit_fences_its_writes(cluster: Cluster, driver: Driver, name: str) -> None:
    permit = driver.hold(semaphore(f"{name}é", 2), linger=True)
    permit.guard("put", key=name, value="held").succeeds()
    cluster.etcdctl("del", "--prefix", f"{name}é/")
    permit.guard("put", key=name, value="late").fails("stale", "lost")
    permit.next("cancelled")
    permit.release().fails("lost")
    assert driver.run("get", key=name)["value"] == "held"
