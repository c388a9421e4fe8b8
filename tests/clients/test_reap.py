"""`holdfast reap` frees the locks of each library, on a secure cluster with a restricted user."""

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import Cluster, RecommendedCluster
from drivers import CLIENTS, COMMANDS, PROGRAM, Driver, lock
from inbox import eventually

pytestmark = [pytest.mark.quick, pytest.mark.xdist_group("reap")]
each_library = pytest.mark.parametrize("library", CLIENTS)

# Seconds. Only `reap` can free such a lock within a test.
TTL = 3600
# Takes a lock, closes the descriptor as a daemon does, and outlives its parent.
DAEMON = f"""
import os, time, holdfast_client
if os.fork():
    os.wait()
with holdfast_client.Client(ttl={TTL}).lock("app/daemon"):
    os.close(100)
    print("holding", flush=True)
    time.sleep({TTL})
"""


@pytest.fixture(scope="module")
def secure() -> Iterator[Cluster]:
    with RecommendedCluster("app/") as cluster:
        yield cluster


def connect(cluster: Cluster, library: str, *launcher: str, **variables: str) -> Driver:
    driver = Driver(library, cluster.variables | variables, [*launcher, *COMMANDS[library]])
    cluster.callback(driver.kill)
    driver.run("connect", ttl=TTL, owner=library)
    return driver


def child_of(driver: Driver) -> int:
    pid = driver.process.pid
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])


def notes(folder: Path) -> list[Path]:
    return list(folder.glob("holdfast-reap/*/*/*"))


@each_library
def test_a_standby_follows_a_killed_leader(secure: Cluster, library: str, tmp_path: Path) -> None:
    name, reap = f"app/{library}", (PROGRAM, "reap", str(tmp_path), "--")
    first = connect(secure, library, *reap)
    first.start("lead", name=name, value="first").granted()
    for _ in range(3):
        first.hold(lock(f"{name}-brief")).release().succeeds()
    first.start("once", name=f"{name}-job", run="1").granted()
    assert len(notes(tmp_path)) == 1
    standby = connect(secure, library, *reap)
    term = standby.start("lead", name=name, value="second")
    attempt = standby.start("once", name=f"{name}-job", run="1")
    os.kill(child_of(first), signal.SIGKILL)
    term.granted()
    assert attempt.granted()["attempt"] == 2
    assert first.process.wait() == -signal.SIGKILL
    assert "lost: its process crashed" in secure.holdfast("locks", "history", name).stdout
    attempt.release().succeeds()
    standby.run("close")
    assert not notes(tmp_path)


@each_library
def test_a_library_warns_without_the_descriptor(secure: Cluster, library: str) -> None:
    driver = connect(secure, library, HOLDFAST_REAP="/proc/self/fd/100/tag")
    driver.hold(lock(f"app/{library}-outsider"))
    assert "must inherit the descriptor" in driver.log.next("reap")["text"]


def test_a_holder_that_has_closed_the_descriptor_is_not_freed(
    secure: Cluster, tmp_path: Path
) -> None:
    source = str(Path(__file__).parents[2] / "clients/python/src")
    reap = secure.spawn(
        PROGRAM, "reap", tmp_path, "--", sys.executable, "-c", DAEMON, PYTHONPATH=source
    )
    assert reap.stdout
    assert reap.stdout.readline() == "holding\n"
    reap.kill()
    eventually(
        "the descriptor is closed everywhere",
        lambda: "may be left" in secure.holdfast("reap", tmp_path).stderr,
    )
    assert secure.holdfast("lock", "app/daemon", "--try", "--", "true").returncode == 75
