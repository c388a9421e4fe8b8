"""Every shard has a worker in spite of onlookers, alarms and hung work."""

from cluster import Cluster
from drivers import CLIENTS, PROGRAM, Call, lock
from inbox import eventually

SHARDS = 8


def working(call: Call) -> int:
    return len(call.seen("granted")) - len(call.seen("stopped"))


def test_an_onlooker_takes_no_share_and_another_count_is_refused(
    single: Cluster, client: str
) -> None:
    senior = single.connect(client).start("shards", name="g", member="senior", count=SHARDS)
    eventually("it has all shards", lambda: working(senior) == SHARDS)
    drivers = single.connect_all()
    assert all(driver.result("members", name="g") == ["senior"] for driver in drivers)
    assert not senior.seen("cancelled")
    for driver in drivers:
        refused = driver.start("shards", name="g", member="new", count=2 * SHARDS)
        assert f"has {SHARDS} shards" in refused.fails("invalid")["message"]
        assert not refused.seen("granted")
    single.await_places("g/workers", 1)
    eventually("it has all shards again", lambda: working(senior) == SHARDS)


def test_another_member_gets_the_shard_of_hung_work(single: Cluster) -> None:
    healthy, pairs = single.connect(CLIENTS[0]), []
    for client in CLIENTS:
        driver = single.launch(client)
        driver.run("connect", ttl=8, grace=1, owner=client, watchdog=4)
        hung = driver.start("shards", name=client, member="b", count=2, linger=True)
        eventually("it has both shards", lambda it=hung: working(it) == 2)
        pairs.append((hung, healthy.start("shards", name=client, member="a", count=2)))
    for hung, heir in pairs:
        for _ in range(2):
            hung.granted()
            assert hung.next("cancelled")["at"] < heir.granted()["at"]
        hung.driver.log.next("hung")
        assert hung.release().granted()["token"] > heir.token


def test_leader_loops_and_shards_outlast_an_alarm() -> None:
    with Cluster("--holdfast-compact-when-full=false", members=1) as cluster:
        drivers = cluster.connect_all()
        loops = [it.start("lead", name=it.client, value="v") for it in drivers]
        loops += [it.start("shards", name=f"g-{it.client}", member="m", count=1) for it in drivers]
        for loop in loops:
            loop.granted()
        cluster.post(
            "/v3/maintenance/alarm", {"action": "ACTIVATE", "memberID": 1, "alarm": "NOSPACE"}
        )
        cluster.etcdctl("del", "--prefix", "")
        for loop in loops:
            loop.next("stopped")
            assert "NOSPACE" in loop.driver.acquire(lock("refused"), wait=0).next("done")["message"]
        cluster.etcdctl("alarm", "disarm")
        for loop in loops:
            loop.granted()


def test_a_transfer_and_a_moved_shard_call_back(single: Cluster, client: str) -> None:
    driver, heir = single.connect(client), single.connect(client)
    term = driver.start("lead", name="e", value="old", abort=True)
    shard = driver.start("shards", name="g", member="a", count=2, abort=True)
    term.granted()
    eventually("it has both shards", lambda: working(shard) == 2)
    heir.start("lead", name="e", value="new")
    heir.start("shards", name="g", member="b", count=2)
    single.await_places("e", 2)
    single.spawn(PROGRAM, "elections", "transfer", "e", "--to=new")
    term.next("aborted")
    shard.next("aborted")
