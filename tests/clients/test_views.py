"""Views, and the start of watches and listings, on real members."""

import socket
import sys
import time
from collections.abc import Iterator
from contextlib import suppress

import holdfast_client
import pytest

from cluster import Cluster, Proxy
from drivers import CLIENTS
from test_keys import SecureMember, await_update
from test_manual import SOURCE

SLOW_BYTES_PER_SECOND = 100_000


class SlowLink(Proxy):
    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(SLOW_BYTES_PER_SECOND // 20):
                time.sleep(len(data) / SLOW_BYTES_PER_SECOND)
                sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)


@pytest.fixture(scope="module")
def secure() -> Iterator[SecureMember]:
    with SecureMember("app/") as cluster:
        yield cluster


def connect(cluster: Cluster) -> holdfast_client.Client:
    user, cacert = (cluster.variables.get(f"ETCDCTL_{it}") for it in ("USER", "CACERT"))
    client = holdfast_client.connect(cluster.endpoints, user=user, cacert=cacert, timeout=60)
    return cluster.enter_context(client)


def test_a_slow_reader_skips_to_the_newest_snapshot_and_none_changes(
    secure: SecureMember,
) -> None:
    hf, changes = connect(secure), 200
    hf.put("app/c/last", "0")
    drivers = [secure.connect_with_defaults(client) for client in CLIENTS]
    views = [driver.start("view", key="app/c/", seconds=1, count=100) for driver in drivers]
    for view in views:
        assert view.next("loaded")["copies"] == 0
    first = hf.view("app/c/").snapshot().revision
    for number in range(1, changes + 1):
        hf.transact({f"app/c/{number}": "v", "app/c/last": str(number)})
    for view in views:
        await_update(view, revision=first + changes)
        assert len(view.seen("update")) < changes
        for update in view.seen("update"):
            last = update["revision"] - first
            numbers = {f"app/c/{it + 1}": "v" for it in range(last)}
            assert update["values"] == numbers | {"app/c/last": str(last)}
    assert hf.delete_prefix("app/c/") == changes + 1
    for view in views:
        await_update(view, count=0)
        view.driver.run("close")
        view.fails("closed")


def test_a_view_is_stale_until_it_has_caught_up(secure: SecureMember) -> None:
    hf, (proxy,), count = connect(secure), secure.proxies(), 20
    drivers = [secure.connect_with_defaults(client, [proxy]) for client in CLIENTS]
    views = [driver.start("view", key="app/late/", quiet=True) for driver in drivers]
    for view in views:
        view.next("update")
    proxy.refuses = True
    proxy.lead_to(secure.endpoints[0])
    for number in range(count):
        hf.put(f"app/late/{number}", bytes(100_000))
    for view in views:
        await_update(view, stale=True)
    proxy.refuses = False
    for view in views:
        assert await_update(view, stale=False)["count"] == count, view.driver
    hf.delete_prefix("app/late/")
    for view in views:
        await_update(view, count=0, stale=False)


def test_a_view_or_watch_that_cannot_start_says_why(secure: SecureMember) -> None:
    proxies, calls = secure.proxies(), []
    for client in CLIENTS:
        # Go connects at once, so it cannot get so far without the certificate.
        variables, cause = ({}, "127.0.0.1") if client == "go" else ({"ETCDCTL_CACERT": ""}, "cert")
        via = proxies if client == "go" else None
        calls.append((secure.connect(client, via, timeout=8, **variables), cause))
    for proxy in proxies:
        proxy.cut()
    views = []
    for driver, _ in calls:
        driver.start("watch", key="app/watched/")
        views.append(driver.start("view", key="app/viewed/", wait=12))
    for (driver, cause), view in zip(calls, views, strict=True):
        message = view.fails("unavailable")["message"]
        assert cause in message and "app/viewed/" in message
        while "app/watched/" not in (text := driver.log.next("cannot_watch")["text"]):
            pass
        assert cause in text


def test_a_denied_call_names_the_missing_right(secure: SecureMember) -> None:
    for driver in map(secure.connect_with_defaults, CLIENTS):
        for do, fields, right in [
            ("get", {"key": "k"}, "read on the key"),
            ("put", {"key": "k", "value": "v"}, "write on the key"),
            ("delete", {"key": "k"}, "write on the key"),
            ("publish", {"key": "k", "value": "v"}, "readwrite on the key"),
            ("transact", {"changes": {"k": "v"}, "expect": {"k": None}}, "readwrite on the keys"),
            ("delete_prefix", {"key": "k"}, "write on the prefix"),
            *((it, {"key": "k"}, "read on the prefix") for it in ("list", "watch", "view")),
        ]:
            message = driver.start(do, **fields).fails("denied")["message"]
            assert message.replace("'", '"').endswith(f'needs {right} "k"')


def test_pages_shrink_on_a_slow_link(single: Cluster) -> None:
    """The small keys let the pages grow, until one cannot arrive within the timeout."""
    hf, timeout = connect(single), 5
    hf.transact({f"p/a{number}": "" for number in range(80)})
    hf.transact({f"p/b{number}": bytes(SLOW_BYTES_PER_SECOND // 10) for number in range(70)})
    link = SlowLink(single.endpoints[0])
    single.callback(link.close)
    drivers = single.connect_all([link], timeout=timeout)
    for view in [driver.start("view", key="p/", quiet=True, wait=55) for driver in drivers]:
        assert view.next("update")["count"] == 150


def test_python_follows_in_a_forked_child_and_ends_quietly(single: Cluster) -> None:
    script = """if True:
        import holdfast_client, os, sys, threading
        sys.stderr = sys.stdout
        hf = holdfast_client.connect(timeout=60)
        view = hf.view("k")
        if os.fork() == 0:
            hf.put("k", "child")
            os._exit(view.snapshot().values != {"k": b"child"})
        assert os.wait()[1] == 0
        watch = hf.watch("k")
        assert next(watch).values == {"k": b"child"}
        for endless in (watch, view, hf.observe("e")):
            threading.Thread(target=list, args=[endless], daemon=True).start()
        hf.get("k")
    """
    process = single.spawn(sys.executable, "-Wignore", "-c", script, **SOURCE)
    assert (process.stdout.read(), process.wait()) == ("", 0)
