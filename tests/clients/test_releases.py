"""The libraries and the server of the latest release work with today's."""

import re
import subprocess
import sys
import time
from functools import partial
from itertools import cycle
from pathlib import Path
from urllib.request import urlopen

import pytest

from cluster import Cluster
from drivers import CLIENTS, GRPC_CLIENTS, LISTED_ORDER, ROOT, Driver, lock
from groups import Group
from judge import judge
from releases import COMMITS, LATEST, PROGRAMS, ReleasedCluster, needs_releases
from test_once import completes, once, skips, working
from test_together import contention, work_once

TOKEN_SECONDS = 3

pytestmark = [needs_releases, pytest.mark.parametrize("release", [LATEST])]


def connect_its_libraries(release: str, cluster: Cluster, folder: Path) -> list[Driver]:
    archive = subprocess.check_output(["git", "archive", COMMITS[release], "clients"], cwd=ROOT)
    subprocess.run(["tar", "--extract"], input=archive, cwd=folder, check=True)
    build = ["go", "build", "-o", folder / "driver", "-tags=conformance", "./internal/driver"]
    subprocess.run(build, cwd=folder / "clients/go", check=True)
    python = [sys.executable, folder / "clients/python/tests/driver.py", "threads"]
    old = [
        Driver(name, cluster.variables, command)
        for name, command in (("old-go", [folder / "driver"]), ("old-python", python))
    ]
    for driver in old:
        cluster.callback(driver.kill)
        driver.run("connect", ttl=60, grace=2, owner=driver.client)
    return old


def test_its_holders_take_further_locks_after_their_token_has_expired(
    release: str, tmp_path: Path
) -> None:
    flags = ("--bcrypt-cost=4", f"--auth-token-ttl={TOKEN_SECONDS}")
    with Cluster(*flags, members=1, auth=True) as cluster:
        drivers = connect_its_libraries(release, cluster, tmp_path)
        holders = [driver.hold(lock(driver.client)) for driver in drivers]
        # Nothing announces the end of a login.
        time.sleep(2 * TOKEN_SECONDS)
        logins = count_logins(cluster)
        assert logins >= len(drivers)
        for held in holders:
            held.driver.hold(lock(f"after-{held.driver.client}"))
            assert held.valid()
        assert count_logins(cluster) == logins


def count_logins(cluster: Cluster) -> int:
    with urlopen(f"{cluster.endpoints[0]}/metrics") as answer:
        metrics = answer.read().decode()
    return sum(map(int, re.findall(r'grpc_server_started_total.*"Authenticate".* (\d+)', metrics)))


def test_its_libraries_share_locks_and_shards_with_todays(
    release: str, single: Cluster, tmp_path: Path
) -> None:
    drivers = connect_its_libraries(release, single, tmp_path) + single.connect_all()
    with contention({it.client: partial(work_once, it) for it in drivers}) as await_grants:
        await_grants(5)
        # This command is built on its library for Rust.
        assert single.spawn(PROGRAMS / release, "lock", "x", "--", "true").wait() == 0


def test_every_shard_keeps_an_owner_in_a_group_with_its_libraries(
    release: str, single: Cluster, tmp_path: Path
) -> None:
    old, new = connect_its_libraries(release, single, tmp_path), single.connect_all()
    group = Group(single)
    for staying, leaving in ((new, old), (old, new)):
        for driver in leaving + staying:
            if driver.client not in group.living:
                group.join(driver.client, driver)
                group.await_owners()
        for driver in leaving:
            group.leave(driver.client)
            group.await_owners()
        if staying is new:
            group.await_balance()
    judge(group.history())


def test_todays_libraries_say_what_its_server_lacks(release: str, tmp_path: Path) -> None:
    with ReleasedCluster(tmp_path, members=1) as cluster:
        for client in CLIENTS:
            driver = cluster.launch(client)
            done = driver.start("connect", owner=client, timeout=10).next("done")
            if not done.get("error"):
                done = driver.start("shards", name="g", member=client, count=1).next("done")
            assert "0.10.0" in done["message"], client


def test_todays_libraries_work_on_its_server(release: str) -> None:
    released = partial(Cluster, "--bcrypt-cost=4", program=str(PROGRAMS / release))
    with released(auth=True) as cluster, released(members=1) as stray:
        proxies = cluster.proxies()
        # The clients must lose their member, and then meet the stray.
        drivers = cluster.connect_all(proxies, clients=GRPC_CLIENTS, timeout=10, **LISTED_ORDER)
        holders = [driver.hold(lock(driver.client)) for driver in drivers]
        watches = [driver.start("watch", key="data/") for driver in drivers]
        for watch in watches:
            watch.next("update")
        proxies[1].lead_to(stray.endpoints[0])
        proxies[0].cut()
        cluster.etcdctl("put", "data/news", "v")
        for held, watch in zip(holders, watches, strict=True):
            while "data/news" not in watch.next("update")["values"]:
                pass
            held.driver.log.next("stray_endpoint")
            held.guard("transact", changes={f"data/{held.driver.client}": "v"}).succeeds()
        assert len(cluster.places("data")) == len(drivers) + 1


def test_jobs_run_once_at_each_upgraded_member_and_are_shared_with_its_libraries(
    release: str, tmp_path: Path
) -> None:
    with ReleasedCluster(tmp_path) as cluster:
        old = connect_its_libraries(release, cluster, tmp_path)
        for driver in cluster.connect_all(clients=GRPC_CLIENTS):
            completes(working(once(driver, "1")))

        for member, proxy in enumerate(cluster.proxies()):
            cluster.upgrade(member)
            for new, other in zip(cluster.connect_all([proxy]), cycle(old), strict=False):
                run = partial(once, run=f"{new.client}-{member}", name="job", retention=600)
                working(run(other, fail=True)).release().fails("other")
                second = working(run(new), 2)
                standby = run(other)
                cluster.await_places("job", 2)
                completes(second)
                skips(standby, 2)
                skips(run(new), 2)
