"""Work that has ended has lost nothing, even if an outage delays the record of its result."""

import json

from cluster import Cluster
from drivers import lock
from inbox import eventually
from test_once import once, working

# Seconds. The client gives its holds up after 9 s at most, and their leases last 10 s longer.
TTL = 20
GRACE = 10
LONG_TTL = 60
# A close waits for the sum of these two.
SHORT_GRACE = 1
TIMEOUT = 5


def losses(cluster: Cluster, name: str) -> list[str]:
    history = cluster.holdfast("locks", "history", name, "--json").stdout
    return [row["loss"] for row in map(json.loads, history.splitlines()) if row["loss"]]


def test_only_work_that_was_stopped_is_reported_as_lost(single: Cluster, client: str) -> None:
    proxy = single.proxy(single.endpoints[0])
    driver = single.launch(client, [proxy])
    driver.run("connect", ttl=TTL, grace=GRACE, owner=client)
    succeeding = working(once(driver, "1", "succeeding"))
    failing = working(once(driver, "1", "failing", fail=True))
    finished, stopped = driver.hold(lock("finished")), driver.hold(lock("stopped"))

    proxy.cut()
    for call in (succeeding, failing, finished):
        call.release().next("stopped")
    stopped.next("cancelled")
    proxy.heal()

    assert succeeding.succeeds()["ran"]
    failing.fails("other")
    finished.succeeds()
    stopped.fails("lost")
    eventually("the loss is reported", lambda: losses(single, "stopped") == ["unconfirmed"])
    # The close sends the last reports.
    driver.run("close")
    for name in ("succeeding", "failing", "finished"):
        assert not losses(single, name)
    assert all("stopped" in it["text"] for it in driver.log.seen("lost"))


def test_a_close_in_an_outage_logs_the_missing_record_and_blames_no_work(
    single: Cluster, client: str
) -> None:
    proxy = single.proxy(single.endpoints[0])
    driver = single.launch(client, [proxy])
    driver.run("connect", ttl=LONG_TTL, grace=SHORT_GRACE, timeout=TIMEOUT, owner=client)
    job = working(once(driver, "1", "job"))
    proxy.cut()
    ended = job.release().next("stopped")
    closed = driver.start("close").next("done")
    assert closed.get("error") != "held"
    reported = driver.log.next("unrecorded")
    assert reported["at"] <= closed["at"]
    # A result that is given up early would repeat its job. A client may keep a second for the log.
    assert reported["at"] - ended["at"] >= SHORT_GRACE + TIMEOUT - 1
