"""Changes/Follow over HTTP."""

from itertools import chain
from typing import Any

import pytest

from cluster import Cluster
from http_streams import SHARED, Call, Follower, Session, encoded, want
from test_http_sessions import log_in


def put(cluster: Cluster, *pairs: tuple[str, str]) -> int:
    puts = [{"request_put": {"key": encoded(key), "value": encoded(it)}} for key, it in pairs]
    return int(cluster.post("/v3/kv/txn", {"success": puts})["header"]["revision"])


def compact(cluster: Cluster) -> None:
    cluster.post("/v3/kv/compaction", {"revision": put(cluster, ("other", "")), "physical": True})


def worker(url: str, name: str, shards: int, queue: str = "workers") -> tuple[Session, Follower]:
    session = Session([url])
    session.enter(1, want(f"g/{queue}", shards + 1, SHARED, name))
    group = {"name": encoded("g"), "member": encoded(name), "shards": shards}
    return session, Follower(group=group).connect(url)


@pytest.mark.quick
def test_a_prefix_continues_from_its_cursor_at_any_member(cluster: Cluster) -> None:
    put(cluster, ("a/1", "one"), ("a/2", "two"), ("b", "other"))
    follower = Follower(prefix=encoded("a/")).connect(cluster.endpoints[0])
    follower.update()
    assert follower.keys == {"a/1": "one", "a/2": "two"}
    revision = put(cluster, ("a/1", "new"), ("a/3", "three"))
    (message,) = follower.news()
    assert [int(it["kv"]["mod_revision"]) for it in message["events"]] == [revision] * 2

    follower.connect(cluster.endpoints[1])
    assert follower.update() == [{"cursor": message["cursor"], "revision": str(revision)}]
    follower.call.hang_up()
    cluster.etcdctl("del", "a/2")
    follower.connect(cluster.endpoints[2]).news()
    assert (follower.keys, follower.resets) == ({"a/1": "new", "a/3": "three"}, 1)


def test_a_cursor_of_no_use_leads_to_the_whole_state(single: Cluster) -> None:
    put(single, ("a/1", "one"), ("a/2", "two"))
    follower = Follower(prefix=encoded("a/")).connect(single.endpoints[0])
    follower.update()
    single.etcdctl("del", "a/2")
    compact(single)
    assert follower.connect(single.endpoints[0]).update()[0]["reset"]
    assert follower.keys == {"a/1": "one"}

    everything = Follower(prefix="")
    for everything.cursor in (follower.cursor, "nonsense", f"9{follower.cursor}"):
        assert everything.connect(single.endpoints[0]).update()[0]["reset"]
        assert everything.keys.keys() == {"a/1", "other"}
    # A restored cluster has another name, and may have reached the same revision.
    with Cluster(members=1) as restored:
        for _ in range(10):
            put(restored, ("b", ""))
        assert follower.connect(restored.endpoints[0]).update()[0]["reset"]
        assert not follower.keys


def test_the_cursor_of_a_quiet_prefix_outlasts_a_compaction(single: Cluster) -> None:
    follower = Follower(prefix=encoded("a/")).connect(single.endpoints[0])
    follower.update()
    put(single, ("other", ""))
    revision = put(single, ("other", ""))
    single.post("/v3/kv/compaction", {"revision": revision})
    while int(follower.update()[0]["revision"]) < revision:
        pass
    follower.connect(single.endpoints[0]).update()
    assert follower.resets == 1


def test_large_updates_come_in_pages_and_a_slow_reader_sees_only_true_states(
    single: Cluster,
) -> None:
    def fill(value: str) -> None:
        for batch in range(40):
            put(single, *((f"a/{batch}/{it}", value * 10_000) for it in range(100)))

    fill("x")
    # The listing is larger than all buffers, so the compaction overtakes it.
    follower = Follower(prefix=encoded("a/")).connect(single.endpoints[0])
    put(single, ("a/0/0", "new"), ("a/9/99", "new"))
    compact(single)
    pages = follower.update()
    assert len(pages) > 100
    assert len(follower.keys) == 4000
    assert follower.keys["a/0/0"] == follower.keys["a/9/99"] == "new"
    assert not any("cursor" in page for page in pages[:-1])

    put(single, *((f"a/{it}", "y" * 10_000) for it in range(100)))
    assert len(follower.news()) > 1
    single.etcdctl("del", "--prefix", "a/")
    follower.news()
    assert not follower.keys


def test_an_election_reports_each_leader_also_after_a_pause(cluster: Cluster) -> None:
    follower = Follower(election=encoded("e")).connect(cluster.endpoints[0])
    assert follower.update()[0]["election"] == {}
    session = Session(cluster.endpoints)
    term = session.enter(1, want("e", value="one"))["token"]
    leader = follower.news()[0]["election"]["leader"]
    assert (follower.leader, leader["term"], leader["owner"]) == ("one", term, "me")
    follower.call.hang_up()
    session.leave(1)
    session.enter(2, want("e", value="two"))
    follower.connect(cluster.endpoints[1])
    assert [follower.news() and follower.leader for _ in range(2)] == [None, "two"]
    assert follower.resets == 1


@pytest.mark.quick
def test_shards_are_even_at_all_members_and_a_change_moves_only_its_own(cluster: Cluster) -> None:
    def settle() -> dict[str, set[int]]:
        for _, follower in workers.values():
            while follower.members != workers.keys():
                follower.update()
        shards = {name: set(follower.shards) for name, (_, follower) in workers.items()}
        assert sorted(chain(*shards.values())) == list(range(12))
        assert {len(it) for it in shards.values()} == {12 // len(workers)}
        return shards

    workers = {
        name: worker(url, name, 12) for name, url in zip("abc", cluster.endpoints, strict=True)
    }
    three = settle()
    workers["d"] = worker(cluster.endpoints[0], "d", 12)
    assert workers["a"][1].news()[0]["group"]["joined"] == [encoded("d")]
    four = settle()
    assert all(four[name] < three[name] for name in "abc")
    workers.pop("a")[0].leave(1)
    assert all(four[name] < shards for name, shards in settle().items())


def test_the_oldest_worker_of_either_kind_has_the_number_of_shards(single: Cluster) -> None:
    url = single.endpoints[0]
    # As in the libraries of 0.9.0, which cover all shards among themselves.
    old, _ = worker(url, "old", 8, "members")
    _, wrong = worker(url, "wrong", 9)
    refusal = wrong.call.error()
    assert refusal["reason"] == "BAD_REQUEST"
    assert '"old" of the group "g" has 8 shards, not 9' in refusal["message"]
    _, right = worker(url, "right", 8)
    right.update()
    assert (right.members, right.shards) == ({"right"}, list(range(8)))

    plain = Follower(group={"name": encoded("g")}).connect(url)
    plain.update()
    assert plain.members == {"old"}
    old.leave(1)
    assert plain.news()[0]["group"] == {"left": [encoded("old")]}


def test_a_wrong_subject_is_refused(single: Cluster) -> None:
    groups = [{}, {"name": "Zw==", "shards": 10_000}, {"name": "Zw==", "member": "AAAA" * 342}]
    for body in [{}, {"election": ""}, *({"group": it} for it in groups)]:
        call = Call(single.endpoints[0], "Changes/Follow", body)
        assert (call.status, call.error()["reason"]) == (400, "BAD_REQUEST"), body


def test_a_follower_needs_the_right_to_read_for_as_long_as_it_follows() -> None:
    def subjects(name: str) -> list[dict[str, Any]]:
        group = {"name": encoded(name), "shards": 2}
        return [{"prefix": encoded(name)}, {"election": encoded(name)}, {"group": group}]

    with Cluster("--bcrypt-cost=4", members=1, auth=True) as cluster:
        cluster.add_user("app", "secret", "app/")
        url, token = cluster.endpoints[0], log_in(cluster, "app")
        for subject in subjects("foreign"):
            assert Call(url, "Changes/Follow", subject).status == 401
            assert Call(url, "Changes/Follow", subject, token).status == 403
        logins = (token, f"Basic {encoded('app:secret')}")
        followers = [Follower(**it).connect(url, by) for it in subjects("app/a") for by in logins]
        assert all(follower.update() for follower in followers)
        cluster.etcdctl("user", "revoke-role", "app", "app")
        assert {it.call.error()["reason"] for it in followers} == {"PERMISSION_DENIED"}
