"""Published keys are kept present, and their restoration undoes nothing."""

import json
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from cluster import Cluster
from drivers import CLIENTS, GRPC_CLIENTS, HTTP_CLIENTS
from inbox import PATIENCE, eventually
from middleboxes import Delayer
from releases import ReleasedCluster, needs_releases
from test_keys import SecureMember, await_update


def pairs(cluster: Cluster, prefix: str) -> dict[str, Any]:
    found = json.loads(cluster.etcdctl("get", "--prefix", prefix, "-w", "json")).get("kvs", [])
    return {b64decode(pair["key"]).decode(): pair for pair in found}


def await_settled(cluster: Cluster, prefix: str, count: int) -> None:
    """Waits until so many keys are restored. One that is first written with a temporary lease has
    its session's lease from the second write on."""

    def is_settled(key: str, pair: Any) -> bool:
        return pair["version"] >= 2 or any(it in key.split("/") for it in HTTP_CLIENTS)

    eventually(
        f"{count} keys are restored",
        lambda: [is_settled(*it) for it in pairs(cluster, prefix).items()] == [True] * count,
    )


def test_a_missing_key_is_restored_and_a_living_rival_is_left() -> None:
    with SecureMember("s/") as cluster:
        drivers = [cluster.connect_with_defaults(client) for client in CLIENTS]
        rival = cluster.connect(CLIENTS[0])
        for driver in drivers:
            driver.run("publish", key=f"s/own/{driver.client}", value="v")
            driver.run("publish", key=f"s/both/{driver.client}", value="old")
            rival.run("publish", key=f"s/both/{driver.client}", value="new")
        taken = pairs(cluster, "s/both/")
        for driver in drivers:
            assert f"s/both/{driver.client}" in driver.log.next("rival")["text"]
        for pair in pairs(cluster, "s/own/").values():
            cluster.etcdctl("lease", "revoke", f"{pair['lease']:x}")
        await_settled(cluster, "s/own/", len(drivers))
        assert pairs(cluster, "s/both/") == taken

        rival.run("close")
        await_settled(cluster, "s/", 2 * len(drivers))
        for driver in drivers:
            assert driver.run("get", key=f"s/both/{driver.client}")["value"] == "old"
            assert len(driver.log.seen("rival")) == 1
            driver.run("close")
        assert not cluster.places("s")


def test_a_late_restoration_undoes_no_later_write(single: Cluster) -> None:
    cases = []
    for client in CLIENTS:
        for step, do, fields in [(1, "delete", {}), (2, "publish", {"value": "new"})]:
            # Over HTTP, a restoration is a single write.
            passing = 1 if client in HTTP_CLIENTS else step
            proxy, key = Delayer(single.endpoints[0], "outdated", passing), f"s/{client}/{step}"
            single.callback(proxy.close)
            driver = single.connect(client, [proxy])
            driver.run("publish", key=key, value="outdated")
            cases.append((proxy, driver, do, {"key": key, **fields}))

    def overtake(proxy: Delayer, driver: Any, do: str, fields: dict[str, str]) -> None:
        assert proxy.caught.wait(PATIENCE.get())
        # A write that meets the closed connection would be in doubt.
        driver.run("get", key=fields["key"])
        driver.run(do, **fields)
        proxy.deliver()
        assert driver.run("get", key=fields["key"])["value"] == fields.get("value"), driver

    single.etcdctl("del", "--prefix", "s/")
    with ThreadPoolExecutor(len(cases)) as pool:
        list(pool.map(lambda case: overtake(*case), cases))


@needs_releases
def test_the_last_value_prevails_after_a_publish_without_a_number(tmp_path: Path) -> None:
    def check(client: str) -> None:
        proxy, key = Delayer(single.endpoints[0], "doubted", 0), f"s/{client}"
        single.callback(proxy.close)
        driver = single.connect(client, [proxy], ttl=600)

        def await_value(value: str) -> None:
            eventually(f"{key} is {value}", lambda: driver.run("get", key=key)["value"] == value)

        driver.run("publish", key=key, value="first")
        driver.start("publish", key=key, value="doubted").fails("unknown")
        await_value("doubted")
        driver.run("publish", key=key, value="last")
        proxy.deliver()
        await_value("last")
        # Three calls and two corrections.
        assert pairs(single, key)[key]["version"] == 5

    with ReleasedCluster(tmp_path, members=1) as single, ThreadPoolExecutor() as pool:
        list(pool.map(check, GRPC_CLIENTS))


def test_many_keys_are_restored_in_few_transactions(single: Cluster) -> None:
    drivers, count = single.connect_all(), 150
    for driver in drivers:
        driver.run("publish", key="s/ended", value="v")
        assert driver.result("delete_prefix", key="s/end") == 1
        driver.start("delete_prefix", key="").fails("invalid")
        for number in range(count):
            driver.run("publish", key=f"s/{driver.client}/{number}", value="v")
    single.etcdctl("del", "--prefix", "s/")
    await_settled(single, "s/", count * len(drivers))
    # A sweep that began before the last keys were published adds one.
    assert len({it["mod_revision"] for it in pairs(single, "s/").values()}) <= 3 * len(drivers)


def test_keys_and_views_return_with_their_rights() -> None:
    with Cluster("--bcrypt-cost=4", members=1, auth=True, tls=True) as cluster:
        cluster.add_user("app", "secret", "a/")
        grant = ("role", "grant-permission", "app", "--prefix", "readwrite", "b/")
        cluster.etcdctl(*grant)
        (proxy,) = cluster.proxies()
        drivers = cluster.connect_all([proxy], ETCDCTL_USER="app:secret")
        views = [driver.start("view", key="b/") for driver in drivers]
        for view in views:
            view.next("update")
            for prefix in ("a/", "b/"):
                view.driver.run("publish", key=prefix + view.driver.client, value="v")
        cluster.etcdctl("role", "revoke-permission", "app", "--prefix", "b/")
        proxy.lead_to(cluster.endpoints[0])
        for pair in pairs(cluster, "a/").values():
            cluster.etcdctl("lease", "revoke", f"{pair['lease']:x}")
        await_settled(cluster, "a/", len(drivers))
        for view in views:
            assert "permission denied" in view.driver.log.next("cannot_watch")["text"]
            while f"b/{view.driver.client}" not in view.driver.log.next("unpublished")["text"]:
                pass
            await_update(view, stale=True)
        cluster.etcdctl("put", "b/later", "v")
        cluster.etcdctl("compact", str(pairs(cluster, "b/")["b/later"]["mod_revision"]))
        cluster.etcdctl(*grant)
        for view in views:
            await_update(view, count=len(drivers) + 1, stale=False)
