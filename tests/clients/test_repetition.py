"""A write is applied once, whatever happens to its requests and responses.

Below cluster version 7, it is sent again only if HTTP/2 promises that it was not processed.
"""

from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from cluster import MEMBERS, Cluster
from drivers import CLIENTS, GRPC_CLIENTS, LISTED_ORDER, MULTIPLEXING_CLIENTS, lock
from inbox import PATIENCE
from middleboxes import (
    DATA,
    GOAWAY,
    LAST_ERROR_CODE,
    NO_ERROR,
    PROTOCOL_ERROR,
    REFUSED_STREAM,
    RST_STREAM,
    Breaker,
    Delayer,
)
from releases import ReleasedCluster, needs_releases


@pytest.fixture(params=["released", "upgraded"])
def old(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[Cluster, list[str]]]:
    """A member with the previous cluster version, and the clients that work with it."""
    with ReleasedCluster(tmp_path, members=1) as cluster:
        if request.param == "upgraded":
            cluster.upgrade(0)
        yield cluster, CLIENTS if request.param == "upgraded" else GRPC_CLIENTS


def breaker_at(cluster: Cluster, member: int = 0) -> Breaker:
    return cluster.enter_context(closing(Breaker(cluster.endpoints[member])))


def times_written(cluster: Cluster, key: str, member: int = 0) -> int:
    (pair,) = cluster.post("/v3/kv/range", {"key": b64encode(key.encode()).decode()}, member)["kvs"]
    return int(pair["version"])


@pytest.mark.quick
def test_a_write_whose_response_is_lost_is_applied_once_and_answered_alike(single: Cluster) -> None:
    breaker = breaker_at(single)
    for driver in single.connect_all([breaker]):
        for fence in ({}, {"hold": driver.hold(lock(driver.client)).id}):
            key = f"data-{driver.client}-{len(fence)}"
            # A second application would change each of these results.
            for do, fields, result, version in (
                ("transact", {"changes": {key: "1"}, "expect": {key: None}}, True, 1),
                ("put", {"key": key, "value": "2"}, None, 2),
                ("compare_and_swap", {"key": key, "expected": "2", "value": "3"}, True, 3),
                ("delete", {"key": key}, True, None),
            ):
                before = breaker.broken
                breaker.break_call(key, RST_STREAM, PROTOCOL_ERROR, is_processed=True)
                done = driver.run(do, **fields, **fence)
                assert breaker.broken == before + 1
                assert result is None or done["result"] == result, (driver, do)
                assert version is None or times_written(single, key) == version, (driver, do)


def test_another_member_answers_the_repetition_after_a_failover(
    cluster: Cluster, client: str
) -> None:
    leader = cluster.leader()
    breaker, others = breaker_at(cluster, leader), [it for it in range(MEMBERS) if it != leader]
    proxies = [cluster.proxy(cluster.endpoints[it]) for it in others]
    for proxy in proxies:
        proxy.refuses = True
    driver = cluster.connect(client, [breaker, *proxies], timeout=50, **LISTED_ORDER)

    def fail_over() -> None:
        cluster.do("kill", member=leader)
        for proxy in proxies:
            proxy.refuses = False

    breaker.before_break = fail_over
    breaker.break_call("counter", RST_STREAM, PROTOCOL_ERROR, is_processed=True)
    assert driver.result("transact", changes={"counter": "1"}, expect={"counter": None})
    assert (breaker.broken, times_written(cluster, "counter", others[0])) == (1, 1)


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_a_late_copy_does_not_land_after_a_later_write(
    single: Cluster, client: str, is_abandoned: bool
) -> None:
    proxy = single.enter_context(closing(Delayer(single.endpoints[0], "outdated")))
    proxy.causes_outage = is_abandoned
    driver = single.connect(client, [proxy], timeout=8)
    first = driver.start("put", key="k", value="outdated")
    assert proxy.caught.wait(PATIENCE.get())
    (partial(first.fails, "unknown") if is_abandoned else first.succeeds)()
    proxy.refuses = False
    driver.run("put", key="k", value="later")
    proxy.deliver()
    assert driver.run("get", key="k")["value"] == "later"
    assert times_written(single, "k") == (1 if is_abandoned else 2)


@needs_releases
def test_a_write_without_a_number_that_may_be_processed_is_not_sent_again(
    old: tuple[Cluster, list[str]],
) -> None:
    cluster, clients = old
    breaker = breaker_at(cluster)
    endings = [(RST_STREAM, it) for it in range(LAST_ERROR_CODE + 1) if it != REFUSED_STREAM]
    # In a GOAWAY only the number of the last stream counts, and not the code.
    endings += [(GOAWAY, it) for it in (NO_ERROR, PROTOCOL_ERROR, REFUSED_STREAM)]
    for driver in cluster.connect_all([breaker], clients=clients):
        for kind, code in endings:
            # A read replaces the connection that the previous round has broken.
            driver.run("get", key="other")
            key = f"{driver.client}/{kind}/{code}"
            breaker.break_call(key, kind, code, is_processed=True)
            done = driver.start("put", key=key, value="v").next("done")
            assert (done.get("error"), times_written(cluster, key)) == ("unknown", 1), key


@needs_releases
def test_a_refused_write_and_any_read_are_sent_again(old: tuple[Cluster, list[str]]) -> None:
    cluster, clients = old
    breaker = breaker_at(cluster)
    for client in (it for it in clients if it in MULTIPLEXING_CLIENTS):
        driver = cluster.connect(client, [breaker])
        for kind, code in ((RST_STREAM, REFUSED_STREAM), (GOAWAY, NO_ERROR)):
            key, before = f"{client}/{kind}", breaker.broken
            breaker.break_call(key, kind, code, is_processed=False)
            driver.run("put", key=key, value="v")
            breaker.break_call(key, kind, PROTOCOL_ERROR, is_processed=True)
            assert driver.run("get", key=key)["value"] == "v"
            assert (breaker.broken - before, times_written(cluster, key)) == (2, 1)


@needs_releases
def test_a_write_without_a_number_whose_answer_has_begun_is_not_sent_again(
    old: tuple[Cluster, list[str]],
) -> None:
    cluster, clients = old
    breaker = breaker_at(cluster)
    breaker.breaks_at = DATA
    for driver in cluster.connect_all([breaker], clients=clients):
        key = f"answered-{driver.client}"
        breaker.break_call(key, RST_STREAM, REFUSED_STREAM, is_processed=True)
        done = driver.start("put", key=key, value="v").next("done")
        assert (done.get("error"), times_written(cluster, key)) == ("unknown", 1), key
