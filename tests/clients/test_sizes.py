"""Nothing whose size the application chooses delays a renewal."""

from base64 import b64encode

import holdfast_client

from cluster import Cluster
from drivers import lock
from scene import Scene

KEYS, KEYS_AT_ONCE = 30_000, 5_000
TTL = 10
CANDIDATES = 6


def test_a_large_change_costs_a_busy_holder_no_lock() -> None:
    with Cluster(f"--max-txn-ops={KEYS_AT_ONCE}", members=1) as cluster:
        with holdfast_client.connect(cluster.endpoints, timeout=60) as hf:
            for start in range(0, KEYS, KEYS_AT_ONCE):
                hf.transact({f"k/{start + it}": "v" for it in range(KEYS_AT_ONCE)})
        drivers = cluster.connect_all(ttl=TTL)
        holders = [driver.hold(lock(driver.client)) for driver in drivers]
        watches = [driver.start("watch", key="k/", quiet=True) for driver in drivers]
        for watch in watches:
            assert watch.next("update")["count"] == KEYS
        # Under Python, the library then needs longer than the TTL to decode the change.
        work = [driver.start("block", seconds=2 * TTL, gil=TTL / 50) for driver in drivers]
        span = {"key": b64encode(b"k/").decode(), "range_end": b64encode(b"k0").decode()}
        cluster.post("/v3/kv/deleterange", span)
        for held, watch, busy in zip(holders, watches, work, strict=True):
            busy.succeeds()
            while watch.next("update")["count"]:
                pass
            assert held.valid(), held.driver


def test_a_ping_is_behind_at_most_one_large_request(scene: Scene) -> None:
    scene.connect()
    for number in range(CANDIDATES):
        scene.driver.start("lead", name=f"election-{number}", value="v" * 100_000)
    for answered in range(CANDIDATES):
        enter = scene.stream.expect("enter")
        if answered == 1:
            scene.ping()
        assert len(scene.stream.received("enter")) == answered + 1
        scene.stream.send("queued", id=enter.id, token=answered + 1)
