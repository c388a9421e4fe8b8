"""A write is sent again only if HTTP/2 promises that it was not processed."""

from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing

import pytest

from cluster import Cluster
from middleboxes import (
    DATA,
    GOAWAY,
    LAST_ERROR_CODE,
    NO_ERROR,
    PROTOCOL_ERROR,
    REFUSED_STREAM,
    RST_STREAM,
    Breaker,
)


@pytest.fixture
def breaker(single: Cluster) -> Iterator[Breaker]:
    with closing(Breaker(single.endpoints[0])) as breaker:
        yield breaker


def times_written(cluster: Cluster, key: str) -> int:
    (pair,) = cluster.post("/v3/kv/range", {"key": b64encode(key.encode()).decode()})["kvs"]
    return int(pair["version"])


def test_a_write_that_may_be_processed_is_applied_once(single: Cluster, breaker: Breaker) -> None:
    endings = [(RST_STREAM, it) for it in range(LAST_ERROR_CODE + 1) if it != REFUSED_STREAM]
    # In a GOAWAY only the number of the last stream counts, and not the code.
    endings += [(GOAWAY, it) for it in (NO_ERROR, PROTOCOL_ERROR, REFUSED_STREAM)]
    for driver in single.connect_all([breaker]):
        for kind, code in endings:
            # A read replaces the connection that the previous round has broken.
            driver.run("get", key="other")
            key = f"{driver.client}/{kind}/{code}"
            breaker.break_call(key, kind, code, is_processed=True)
            done = driver.start("put", key=key, value="v").next("done")
            assert done.get("error") in (None, "unknown")
            assert times_written(single, key) == 1, key


def test_a_refused_write_and_any_read_are_sent_again(single: Cluster, breaker: Breaker) -> None:
    for driver in single.connect_all([breaker]):
        for kind, code in ((RST_STREAM, REFUSED_STREAM), (GOAWAY, NO_ERROR)):
            key, before = f"{driver.client}/{kind}", breaker.broken
            breaker.break_call(key, kind, code, is_processed=False)
            driver.run("put", key=key, value="v")
            breaker.break_call(key, kind, PROTOCOL_ERROR, is_processed=True)
            assert driver.run("get", key=key)["value"] == "v"
            assert (breaker.broken - before, times_written(single, key)) == (2, 1)


def test_a_write_whose_answer_has_begun_is_applied_once(
    single: Cluster, breaker: Breaker, client: str
) -> None:
    driver = single.connect(client, [breaker])
    breaker.breaks_at = DATA
    breaker.break_call("answered", RST_STREAM, REFUSED_STREAM, is_processed=True)
    done = driver.start("put", key="answered", value="v").next("done")
    assert done.get("error") in (None, "unknown")
    assert times_written(single, "answered") == 1
