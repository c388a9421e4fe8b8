"""The unit and the Compose file of docs/guide/crashes.md, as printed, for a user that is not root.

Each worker holds its lock for an hour, so only `reap` can free it.
"""

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import pytest

from cluster import Cluster, free_port
from drivers import PROGRAM, ROOT
from inbox import PATIENCE, eventually
from test_manual import blocks

pytestmark = pytest.mark.manual

PAGE = ROOT / "docs/guide/crashes.md"
PASSWD = "root:x:0:0::/:/bin/sh\nbilling:x:4711:4711::/:/bin/sh\n"
# Responds with its user and its token, and obeys the request.
# It notifies the watchdog unless it hangs.
WORKER = """#!/usr/bin/python3
import ctypes, os, select, signal, socket
systemd = ctypes.CDLL("libsystemd.so.0")
assert systemd.sd_listen_fds(0) == 1 and systemd.sd_watchdog_enabled(0, None) == 1
listener = socket.socket(fileno=3)
systemd.sd_notify(0, b"READY=1")
while True:
    systemd.sd_notify(0, b"WATCHDOG=1")
    if select.select([listener], [], [], 0.1)[0]:
        with listener.accept()[0] as client:
            order = client.recv(9)
            client.sendall(f"{os.getuid()} {os.environ['HOLDFAST_TOKEN']}".encode())
        if order == b"hang":
            signal.pause()
        if order == b"crash":
            os.kill(-1, signal.SIGKILL)
"""
# A manager with only these units, in namespaces and a cgroup of its own, with private paths.
BOOT = """set -e
echo $$ > "$CGROUP/cgroup.procs"
exec unshare --mount --pid --cgroup --fork --kill-child --mount-proc sh -ec '
    for it in /run /opt /var/lib /usr/local/bin /sys/fs/cgroup; do
        mount -t tmpfs -o mode=755 none $it
    done
    mount -t cgroup2 none /sys/fs/cgroup
    mount -t overlay -o lowerdir=root/etc:/etc none /etc
    cp -r root/opt /; touch /usr/local/bin/holdfast; mount --bind "$0" /usr/local/bin/holdfast
    mkdir -p /run/systemd/system /run/manager; umask 0
    export XDG_RUNTIME_DIR=/run/manager XDG_CONFIG_HOME=/var/lib XDG_STATE_HOME=/var/lib
    export SYSTEMD_UNIT_PATH=$PWD/units
    /lib/systemd/systemd --user --log-target=console --unit=billing.service
    exit' "$0"
"""


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
        (folder / name).chmod(0o755 if text.startswith("#!") else 0o644)


def crashes(cluster: Cluster) -> int:
    return cluster.holdfast("locks", "history", "job").stdout.count("its process crashed")


@pytest.fixture
def cgroup() -> Iterator[Path]:
    mounts = map(Path, ("/sys/fs/cgroup/unified", "/sys/fs/cgroup"))
    mount = next(it for it in mounts if (it / "cgroup.controllers").exists())
    (path := mount / f"holdfast-{uuid4().hex}").mkdir()
    yield path
    eventually("it is empty", lambda: "populated 0" in (path / "cgroup.events").read_text())
    for folder, _, _ in os.walk(path, topdown=False):
        os.rmdir(folder)


def test_the_unit_keeps_sockets_and_the_watchdog(cgroup: Path, tmp_path: Path) -> None:
    (unit,) = blocks("ini", PAGE)
    port, alone = free_port(), "[Unit]\nDefaultDependencies=no\n"
    locks = "#!/bin/sh\nexec holdfast lock job --ttl 1h -- /opt/billing/serve\n"
    additions = (
        "Requires=billing.socket\nAfter=billing.socket\n[Service]\nType=notify\nWatchdogSec=5\n"
    )
    additions += "StandardOutput=file:/proc/1/fd/2\nLimitCORE=0\n"

    def ask(order: bytes) -> list[int]:
        with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)) as it:
            it.settimeout(PATIENCE.get())
            it.sendall(order)
            return [int(word) for word in it.recv(99).split()]
        return []

    with Cluster(members=1) as cluster:
        files = {
            "units/billing.service": unit,
            "units/billing.service.d/test.conf": alone + additions,
            "units/billing.socket": f"{alone}[Socket]\nListenStream=127.0.0.1:{port}\n",
            "root/etc/passwd": PASSWD,
            "root/etc/billing/holdfast.env": f"ETCDCTL_ENDPOINTS={cluster.endpoints[0]}\n",
            "root/opt/billing/worker": locks,
            "root/opt/billing/serve": WORKER,
        }
        write(tmp_path, files)
        cluster.spawn("env", "-C", tmp_path, "sh", "-c", BOOT, PROGRAM, CGROUP=str(cgroup))
        eventually("the service runs", lambda: ask(b"status"))
        user, first = ask(b"status")
        assert user == 4711
        # Longer than the watchdog's interval.
        assert cluster.holdfast("lock", "job", "--wait=7s", "--", "true").returncode == 75
        assert ask(b"hang") == [user, first]
        _, second = ask(b"crash")
        _, third = ask(b"status")
        assert first < second < third
        assert crashes(cluster) == 1


def test_the_compose_file_works_for_an_image_with_a_user(tmp_path: Path) -> None:
    name = f"holdfast-test-{uuid4().hex}"
    has_plugin = (
        subprocess.run(["docker", "compose", "version"], capture_output=True).returncode == 0
    )
    compose = [*(["docker", "compose"] if has_plugin else ["docker-compose"]), "-p", name]

    def run(*command: str | Path) -> None:
        subprocess.run(command, cwd=tmp_path, check=True)

    base = 'FROM scratch\nCOPY root /\nRUN ["/bin/busybox", "--install", "-s", "/bin"]\n'
    changes = f"image: {name}, network_mode: host"
    linked = subprocess.run(["ldd", PROGRAM], capture_output=True, text=True).stdout.split()
    (tmp_path / "root").mkdir()
    run("cp", "--parents", "/bin/busybox", *(it for it in linked if it[0] == "/"), "root")
    run("strip", "-o", "holdfast", PROGRAM)
    with Cluster(members=1) as cluster:
        files = {
            "image/Dockerfile": base + blocks("dockerfile", PAGE)[0],
            "docker-compose.yml": blocks("yaml", PAGE)[0],
            "docker-compose.override.yml": f"services: {{worker: {{{changes}}}}}",
            "holdfast.env": f"ETCDCTL_ENDPOINTS={cluster.endpoints[0]}\n",
            "root/etc/passwd": PASSWD,
            "root/bin/python3": "#!/bin/sh\nexec holdfast lock job --ttl 1h --owner $(id -un)\n",
        }
        write(tmp_path, files)
        run("docker", "build", "--quiet", "--tag", name, "--file", "image/Dockerfile", ".")
        cluster.callback(run, "docker", "rmi", "--force", name)
        cluster.callback(run, *compose, "down", "--volumes", "--timeout=0")

        def await_holder(after_crashes: int) -> None:
            eventually("the lock was freed", lambda: crashes(cluster) == after_crashes)
            shows = ("locks", "show", "job")
            eventually("the worker holds it", lambda: "billing" in cluster.holdfast(*shows).stdout)

        run(*compose, "up", "--detach")
        await_holder(0)
        # All but process 1, which may end before this command has returned.
        subprocess.call([*compose, "exec", "-T", "worker", "kill", "-9", "-1"], cwd=tmp_path)
        await_holder(1)
        run(*compose, "kill")
        run(*compose, "start")
        await_holder(2)
