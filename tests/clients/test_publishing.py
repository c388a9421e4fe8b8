"""Published keys are kept present, and their restoration undoes nothing."""

import json
import socket
import threading
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from cluster import Cluster, Proxy
from drivers import CLIENTS
from inbox import PATIENCE, eventually
from middleboxes import DATA, HEADERS, PREFACE_BYTES, _read_frame, _stream_of
from test_keys import SecureMember, await_update

END_STREAM = 1


class Delayer(Proxy):
    """Forwards plain HTTP/2, but keeps one request back, and closes its client's connection."""

    def __init__(self, target: str, text: str, passing: int) -> None:
        """So many requests with this text pass before it."""
        self._text, self._passing = text.encode(), passing
        self.caught, self.released, self.answered = (threading.Event() for _ in range(3))
        self._late: tuple[socket.socket, int] | None = None
        super().__init__(target)

    def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError), socket.create_connection(self._target) as member:
            threading.Thread(target=self._copy_answers, args=(member, client), daemon=True).start()
            member.sendall(client.recv(PREFACE_BYTES, socket.MSG_WAITALL))
            while frame := _read_frame(client):
                if frame[3] == DATA and self._text in frame:
                    self._passing -= 1
                    if self._passing == -1:
                        self._delay(client, member, frame)
                        break
                member.sendall(frame)
            member.shutdown(socket.SHUT_RDWR)

    def _delay(self, client: socket.socket, member: socket.socket, frame: bytes) -> None:
        self._late = member, _stream_of(frame)
        client.shutdown(socket.SHUT_RDWR)
        self.caught.set()
        self.released.wait(PATIENCE.get())
        member.sendall(frame[:4] + bytes([END_STREAM]) + frame[5:])
        self.answered.wait(PATIENCE.get())

    def _copy_answers(self, member: socket.socket, client: socket.socket) -> None:
        with suppress(OSError):
            while frame := _read_frame(member):
                if frame[3] == HEADERS and self._late == (member, _stream_of(frame)):
                    self.answered.set()
                with suppress(OSError):
                    client.sendall(frame)


def pairs(cluster: Cluster, prefix: str) -> dict[str, Any]:
    found = json.loads(cluster.etcdctl("get", "--prefix", prefix, "-w", "json")).get("kvs", [])
    return {b64decode(pair["key"]).decode(): pair for pair in found}


def await_settled(cluster: Cluster, prefix: str, count: int) -> None:
    """Waits until so many restored keys have had their second write."""
    eventually(
        f"{count} keys are restored",
        lambda: [it["version"] >= 2 for it in pairs(cluster, prefix).values()] == [True] * count,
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
            proxy, key = Delayer(single.endpoints[0], "outdated", step), f"s/{client}/{step}"
            single.callback(proxy.close)
            driver = single.connect(client, [proxy])
            driver.run("publish", key=key, value="outdated")
            cases.append((proxy, driver, do, {"key": key, **fields}))

    def overtake(proxy: Delayer, driver: Any, do: str, fields: dict[str, str]) -> None:
        assert proxy.caught.wait(PATIENCE.get())
        # A write that meets the closed connection would be in doubt.
        driver.run("get", key=fields["key"])
        driver.run(do, **fields)
        assert not proxy.answered.is_set()
        proxy.released.set()
        assert proxy.answered.wait(PATIENCE.get())
        assert driver.run("get", key=fields["key"])["value"] == fields.get("value"), driver

    single.etcdctl("del", "--prefix", "s/")
    with ThreadPoolExecutor(len(cases)) as pool:
        list(pool.map(lambda case: overtake(*case), cases))


def test_the_last_value_prevails_after_a_publish_in_doubt(single: Cluster) -> None:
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
        assert not proxy.answered.is_set()
        proxy.released.set()
        assert proxy.answered.wait(PATIENCE.get())
        await_value("last")
        # Three calls and two corrections.
        assert pairs(single, key)[key]["version"] == 5

    with ThreadPoolExecutor(len(CLIENTS)) as pool:
        list(pool.map(check, CLIENTS))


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
