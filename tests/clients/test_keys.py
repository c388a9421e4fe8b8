"""Keys, watches and insight on real members."""

import random
import time
from base64 import b64decode, b64encode
from itertools import pairwise
from typing import Any

import holdfast_client
import pytest
from holdfast_client import _http2, _loop

from cluster import Cluster, RecommendedCluster
from drivers import Call, lock, semaphore


class SecureMember(RecommendedCluster):
    """A cluster of one, so that no election on a busy machine leaves a write in doubt."""

    def __init__(self, *prefixes: str) -> None:
        Cluster.__init__(self, members=1, flags=[], init=prefixes)


def await_update(watch: Call, **expected: Any) -> Any:
    while not expected.items() <= (update := watch.next("update")).items():
        pass
    return update


def compact(cluster: Cluster, member: int = 0) -> None:
    revision = cluster.post("/v3/kv/put", {"key": "eA=="}, member)["header"]["revision"]
    cluster.post("/v3/kv/compaction", {"revision": revision, "physical": True}, member)


def test_reads_writes_and_transactions(single: Cluster) -> None:
    for driver in single.connect_all():
        assert driver.run("get", key="k")["value"] is None
        assert driver.result("transact", changes={"k": "", "é/x": "1"}, expect={"k": None})
        assert not driver.result("transact", changes={"k": "2", "é/x": None}, expect={"k": None})
        assert not driver.result("compare_and_swap", key="missing", expected="", value="3")
        assert driver.result("compare_and_swap", key="k", expected="", value="3")
        assert driver.result("transact", changes={}, expect={"k": "3", "é/x": "1"})
        assert driver.run("list", key="")["values"] == {"k": "3", "é/x": "1"}
        assert driver.run("list", key="é")["values"] == {"é/x": "1"}
        driver.start("put", key="", value="v").fails("invalid")
        driver.start("put", key="k", value="v" * 1_800_000).fails("invalid")
        held = driver.hold(lock("a"))
        assert held.guard("transact", changes={"é/x": None}, expect={"k": "3"}).succeeds()["result"]
        assert [driver.result("delete", key="k") for _ in range(2)] == [True, False]
        held.release().succeeds()
        held.guard("wait_released").succeeds()


def test_a_listing_has_any_size_and_one_revision(single: Cluster) -> None:
    with holdfast_client.connect(single.endpoints, timeout=60) as hf:
        for start in range(0, 3000, 100):
            hf.transact({f"p/{number:04}": "0" for number in range(start, start + 100)})
        # After many small keys, these exceed the largest answer.
        for number in range(70):
            hf.put(f"q/{number}", bytes(1_000_000))
        for driver in single.connect_all():
            assert driver.run("list", key="", quiet=True)["count"] == 3070
            listing = driver.start("list", key="p/")
            while not listing.seen("done"):
                hf.transact(dict.fromkeys(("p/0000", "p/2999"), str(random.random())))
            values = listing.succeeds()["values"]
            assert (len(values), values["p/0000"]) == (3000, values["p/2999"])


def test_a_published_key_lives_as_long_as_its_client(single: Cluster) -> None:
    for driver in single.connect_all():
        for key, value in (("s/a", "old"), ("s/a", "new"), ("s/deleted", "v"), ("s/z", "v")):
            driver.run("publish", key=key, value=value)
        driver.run("delete", key="s/deleted")
        (pair,) = single.post("/v3/kv/range", {"key": b64encode(b"s/a").decode()})["kvs"]
        single.post("/v3/lease/revoke", {"ID": pair["lease"]})
        single.await_places("s", 2)
        assert driver.run("list", key="s/")["values"] == {"s/a": "new", "s/z": "v"}
        driver.run("close")
        assert not single.places("s")


def test_a_queue_is_seen_without_joining(single: Cluster) -> None:
    drivers = single.connect_all()
    first, last = drivers[0], drivers[-1]
    for driver in (first, last):
        driver.hold(semaphore("s", 2))
    first.hold(lock("a"))
    last.acquire(lock("a"))
    single.await_places("a", 2)
    owners = [first.client, last.client]
    for driver in drivers:
        queues = [driver.run("queue", name=name) for name in ("s", "a", "free")]
        assert [(it["holders"], it["waiters"]) for it in queues] == [
            (owners, []),
            (owners[:1], owners[1:]),
            ([], []),
        ]


def test_a_watch_shows_only_states_of_the_cluster_and_ends_at_its_last(cluster: Cluster) -> None:
    proxies, choices, state, states = cluster.proxies(), random.Random(1), {}, {1: {}}
    watches = [it.start("watch", key="c/") for it in cluster.connect_all(proxies, timeout=5)]

    def write(member: int) -> int:
        for _ in range(20):
            *puts, gone = (
                b64encode(f"c/{it}".encode()).decode() for it in choices.sample(range(9), 3)
            )
            value = b64encode(str(len(states)).encode()).decode()
            steps = [{"request_put": {"key": key, "value": value}} for key in puts]
            answer = cluster.post(
                "/v3/kv/txn", {"success": [*steps, {"request_delete_range": {"key": gone}}]}, member
            )
            state.update(dict.fromkeys(puts, value))
            state.pop(gone, None)
            revision = int(answer["header"]["revision"])
            states[revision] = {
                b64decode(k).decode(): b64decode(v).decode() for k, v in state.items()
            }
        return revision

    def await_all(**expected: Any) -> None:
        for watch in watches:
            await_update(watch, **expected)

    await_all(values={})
    for member, (fault, cure) in enumerate(
        [("kill", "restart"), ("pause", "resume"), ("kill", "restart")]
    ):
        write(member)
        cluster.do(fault, member=member)
        await_all(revision=write(cluster.leader()))
        cluster.do(cure, member=member)
    # So far, no change was skipped.
    for watch in watches:
        assert {update["revision"] for update in watch.seen("update")} == states.keys()

    for proxy in proxies:
        proxy.cut()
    await_all(stale=True)
    last = states[write(cluster.leader())]
    compact(cluster)
    for proxy in proxies:
        proxy.heal()
    await_all(values=last, stale=False)
    for watch in watches:
        for before, update in pairwise(watch.seen("update")):
            assert update["values"] == states[max(it for it in states if it <= update["revision"])]
            assert before["revision"] <= update["revision"]
            changed = before["values"] | update["changes"]
            assert update["values"] == {key: value for key, value in changed.items() if value}


def test_a_reader_that_pauses_leaves_the_changes_in_the_cluster(single: Cluster) -> None:
    drivers = single.connect_all()
    for driver in drivers:
        driver.start("watch", key="k", seconds=600, quiet=True).next("update")
    before = [driver.peak_memory() for driver in drivers]
    with holdfast_client.connect(single.endpoints, timeout=60) as hf:
        for _ in range(300):
            hf.put("k", bytes(500_000))
    for driver, peak in zip(drivers, before, strict=True):
        driver.hold(lock(driver.client)).guard("put", key="other", value="v").succeeds()
        assert driver.peak_memory() - peak < 100e6, driver


def test_a_watch_outlasts_its_login_and_ends_without_the_right() -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True) as cluster:
        cluster.add_user("app", "secret", "app/")
        watches = [
            it.start("watch", key="app/") for it in cluster.connect_all(ETCDCTL_USER="app:secret")
        ]
        for watch in watches:
            watch.next("update")
            watch.driver.start("watch", key="").fails("denied")
        cluster.do("restart", member=0)
        cluster.etcdctl("put", "app/k", "v")
        for watch in watches:
            await_update(watch, changes={"app/k": "v"})
            watch.driver.run("close")
            watch.fails("closed")


def test_a_delayed_python_thread_finishes_large_writes(
    single: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = _http2.Connection._read

    def read_late(connection: _http2.Connection) -> None:
        time.sleep(0.02)
        read(connection)

    # Each write now seems slow, so the read after it finds the member's new window.
    monkeypatch.setattr(_loop, "_LONGEST_STEP_SECONDS", 0)
    monkeypatch.setattr(_loop, "_EXCUSED", 0.01)
    monkeypatch.setattr(_http2.Connection, "_read", read_late)
    with holdfast_client.connect(single.endpoints, timeout=20) as hf:
        for number in range(3):
            hf.put(f"large/{number}", bytes(1_400_000))
        assert hf.get("large/2") == bytes(1_400_000)


def test_a_prefix_with_a_lock_or_a_record_is_deleted_only_by_force(
    single: Cluster, client: str
) -> None:
    driver = single.connect(client)
    held = driver.hold(lock("locks/a"))
    job = driver.start("once", name="jobs/a", run="1")
    job.granted()
    job.release().succeeds()
    single.await_places("jobs/a", 0)
    for prefix in ("locks/", "jobs/"):
        driver.run("put", key=f"{prefix}setting", value="v")
        assert (
            "force" in driver.start("delete_prefix", key=prefix).fails("other")["message"].lower()
        )
        assert driver.result("delete_prefix", key=f"{prefix}set") == 1
        assert driver.result("delete_prefix", key=prefix, force=True) == 1
    held.fails("lost")
