"""Locks by handle and id, and `--env-file`. The cluster is a secure one."""

import json
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import DEFAULT_TIMEOUTS, MEMBERS, Cluster, RecommendedCluster
from drivers import PROGRAM, ROOT
from inbox import PATIENCE, eventually
from test_manual import blocks
from test_runs import says

NAME = "deploy/prod"
ACQUIRE = f"locks acquire {NAME} --ttl 1h"

Process = subprocess.Popen[str]


@pytest.fixture
def secure() -> Iterator[Cluster]:
    with RecommendedCluster("deploy/") as cluster:
        yield cluster


def lines_with(word: str, page: str) -> str:
    (lines,) = [it for it in blocks("sh", ROOT / f"docs/guide/{page}.md") if word in it]
    return re.sub(r"\bholdfast ", f"{PROGRAM} ", lines)


def acquire(cluster: Cluster, flags: str = "") -> str:
    return says(cluster, f"{ACQUIRE} {flags}").split()[0]


def queue(cluster: Cluster, flags: str = "", **variables: str) -> Process:
    """Starts a waiter, and returns when it is in the queue."""
    count = len(cluster.places(NAME))
    waiter = cluster.spawn(PROGRAM, *f"{ACQUIRE} {flags}".split(), **DEFAULT_TIMEOUTS, **variables)
    cluster.await_places(NAME, count + 1)
    return waiter


def result(process: Process) -> tuple[int, str]:
    assert process.stdout
    return process.wait(PATIENCE.get()), process.stdout.read().strip()


def test_a_handle_lasts_from_step_to_step(secure: Cluster) -> None:
    first = f'handle=$({PROGRAM} {ACQUIRE} --owner "pipeline 42")'
    renew = f'token=$({PROGRAM} locks renew --handle "$handle")'
    release = f'{PROGRAM} locks release --handle "$handle"'
    _, handle = result(secure.spawn("bash", "-ec", f'{first}; echo "$handle"'))
    assert "held by pipeline 42" in says(secure, f"{ACQUIRE} --try", 75)
    assert "held by pipeline 42" in says(secure, f"{ACQUIRE} --wait 1s", 75)
    assert len(secure.places(NAME)) == 1
    # A file has added a line break.
    _, token = result(secure.spawn("bash", "-ec", f"{renew}; echo $token", handle=f"{handle}\r\n"))
    says(secure, f"put deploy/version 1 --fence {NAME}={token}")
    assert result(secure.spawn("bash", "-ec", release, handle=handle)) == (0, "")
    assert not secure.places(NAME)
    for verb in ("renew", "release"):
        assert "no longer held" in says(secure, f"locks {verb} --handle {handle}", 74)
        assert "acquire has returned" in says(secure, f"locks {verb} --handle ''", 1)
        assert "--user" in says(secure, f"locks {verb} --handle {handle}", 1, ETCDCTL_USER="")
    assert "readwrite" in says(secure, "locks acquire foreign --ttl 1h", 1)
    slots = [json.loads(says(secure, f"{ACQUIRE} --limit 2 --json"))["slot"] for _ in range(2)]
    assert slots == [0, 1]


def test_a_waiter_keeps_its_turn_when_its_member_is_killed(secure: Cluster) -> None:
    handle, victim = acquire(secure), secure.leader()
    endpoints = secure.endpoints[victim:] + secure.endpoints[:victim]
    first = queue(secure, ETCDCTL_ENDPOINTS=",".join(endpoints))
    second = queue(secure, ETCDCTL_ENDPOINTS=endpoints[1])
    places = secure.places(NAME)
    secure.do("kill", member=victim)
    for waiter in (first, second):
        says(secure, f"locks release --handle {handle} --command-timeout 60s")
        code, handle = result(waiter)
        assert code == 0
        assert set(secure.places(NAME)) < set(places)


def test_a_waiter_outlasts_a_restart_of_all_members(secure: Cluster) -> None:
    handle, waiter, with_id = acquire(secure), queue(secure), queue(secure, "--id 1")
    for do in ("kill", "spawn"):
        for member in range(MEMBERS):
            secure.do(do, member=member)
    says(secure, f"locks release --handle {handle} --command-timeout 60s")
    code, handle = result(waiter)
    assert code == 0
    says(secure, f"locks release --handle {handle}")
    assert result(with_id)[0] == 0
    says(secure, f"locks release {NAME} --id 1")
    assert not secure.places(NAME)


def test_a_wait_that_ends_without_a_handle_leaves_nothing(secure: Cluster) -> None:
    handle = acquire(secure)
    cancelled = queue(secure)
    cancelled.terminate()
    assert (result(cancelled), len(secure.places(NAME))) == ((128 + signal.SIGTERM, ""), 1)

    removed = queue(secure)
    (place,) = json.loads(says(secure, f"locks show {NAME} --json"))["waiters"]
    says(secure, f"locks release {NAME} --token {place['token']} --reason outdated")
    assert (result(removed), len(secure.places(NAME))) == ((75, ""), 1)

    # Its turn comes after its death.
    queue(secure).kill()
    says(secure, f"locks release --handle {handle}")
    eventually("the member removes the entry", lambda: not secure.places(NAME))

    assert secure.spawn("sh", "-c", f"{PROGRAM} {ACQUIRE} > /dev/full").wait() == 1
    assert not secure.places(NAME)


def test_a_member_without_the_routes_ends_the_wait() -> None:
    with Cluster("--enable-grpc-gateway=false", members=1) as cluster:
        assert "--enable-grpc-gateway" in says(cluster, ACQUIRE, 1)


def test_only_the_newest_queued_build_deploys(secure: Cluster) -> None:
    recipe, running = lines_with("superseded", "recipes"), acquire(secure)
    builds = {}
    for count, number in enumerate(("9", "10", "8"), 2):
        builds[number] = secure.spawn("bash", "-c", recipe, BUILD=number)
        secure.await_places(NAME, count)
    says(secure, f"locks release --handle {running}")
    assert [result(it) for it in builds.values()] == [
        (0, f"OK\n{end}") for end in ("superseded by 10", "deploying", "superseded by 10")
    ]
    assert not secure.places(NAME)


def test_an_env_file_replaces_the_callers_login_and_reaches_the_job(
    secure: Cluster, tmp_path: Path
) -> None:
    lines = [f'export {name}="{value}"' for name, value in secure.variables.items()]
    (file := tmp_path / "env").write_text("\r\n".join([*lines, "COLOR='light $blue'"]))
    own = {"ETCDCTL_ENDPOINTS": "wrong:url", "ETCDCTL_PASSWORD": "of root", "COLOR": "red"}
    job = "sh -c 'echo $COLOR,$ETCDCTL_USER,$1' - --env-file=missing"
    for line in (f"lock {NAME} --env-file {file}", f"--env-file={file} lock {NAME}"):
        assert says(secure, f"{line} -- {job}", **own) == "light $blue,,--env-file=missing\n"
    assert "invalid user" in says(secure, f"locks --env-file {file} --user nobody:x", 1)

    # The password may also come from a secret of the pipeline.
    user, password = secure.variables["ETCDCTL_USER"].split(":")
    file.write_text(f"ETCDCTL_USER={user}")
    says(secure, f"locks show {NAME} --env-file {file}", ETCDCTL_PASSWORD=password)

    file.write_text(lines[0], encoding="utf-16")
    for path, cause in {file: "UTF-8", tmp_path / "no": "No such file", "/dev/zero": "KiB"}.items():
        assert re.search(f"--env-file.*{cause}", says(secure, f"locks --env-file {path}", 2))


def test_the_env_file_of_init_works(single: Cluster, tmp_path: Path) -> None:
    says(single, f"init a=127.0.0.1 --out {tmp_path}/cluster")
    flags = f"--env-file {tmp_path}/cluster/admin.env --endpoints {single.endpoints[0]}"
    printed = says(single, f"lock a {flags} --keep-login -- env", ETCDCTL_PASSWORD="mine")
    assert f"ETCDCTL_CACERT={tmp_path}/cluster/ca.crt\n" in printed
    assert "ETCDCTL_USER=root:" in printed
    assert "ETCDCTL_PASSWORD" not in printed
