"""Runs the servers of others, against which the manual's recipes are tested."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from socket import AF_UNIX, socket

from cluster import await_listener, free_port
from drivers import TARGET, environment
from inbox import eventually

# Databases refuse to run as root. The argument `user` of Popen would run the fork handlers of
# grpcio, which can crash.
UNPRIVILEGED = ["setpriv", "--reuid=nobody"] if os.geteuid() == 0 else []
MARIADB = "/usr/sbin/mariadbd"
# .ci/tools.sh installs it here. The `mysqld` on the path is MariaDB's.
MYSQL = str(TARGET / "tools/mysql/bin/mysqld")


@contextmanager
def private_folder() -> Iterator[Path]:
    """A temporary folder, to which a command that begins with `UNPRIVILEGED` may write."""
    with tempfile.TemporaryDirectory() as folder:
        if UNPRIVILEGED:
            shutil.chown(folder, "nobody")
        yield Path(folder)


@contextmanager
def running(
    command: Sequence[str],
    folder: Path,
    env: Mapping[str, str] | None = None,
    stop: signal.Signals = signal.SIGKILL,
) -> Iterator[None]:
    with subprocess.Popen(command, cwd=folder, env=env or environment({})) as server:
        try:
            yield
        finally:
            server.send_signal(stop)


def await_socket(path: Path) -> None:
    """The file of a Unix socket exists before its server listens."""

    def accepts() -> bool:
        with socket(AF_UNIX) as probe:
            return probe.connect_ex(str(path)) == 0

    eventually(f"{path} accepts connections", accepts)


@contextmanager
def mysql(program: str) -> Iterator[str]:
    """Runs `MARIADB` or `MYSQL`. Yields its Unix socket, where root needs no password."""
    # The checkout may be closed to an unprivileged user, and both accept root if they are told to.
    user = ["--user=root"] if os.geteuid() == 0 else []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        options = ["--no-defaults", *user, f"--datadir={folder}/data"]
        options += ["--innodb-flush-log-at-trx-commit=0"]
        if program == MARIADB:
            prepare = ["mariadb-install-db", *options, "--auth-root-authentication-method=normal"]
        else:
            options += ["--loose-mysqlx=OFF", "--skip-log-bin", "--performance-schema=OFF"]
            prepare = [program, *options, "--initialize-insecure"]
        subprocess.run(prepare, env=environment({}), check=True)
        path = folder / "socket"
        with running([program, *options, "--skip-networking", f"--socket={path}"], folder):
            await_socket(path)
            yield str(path)


@contextmanager
def redis_server() -> Iterator[int]:
    """Yields its port on loopback."""
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with tempfile.TemporaryDirectory() as folder, running(command, Path(folder)):
        await_listener(port)
        yield port


@contextmanager
def seaweedfs(identities: str) -> Iterator[str]:
    """Yields the URL of its S3 API on loopback. `identities` is its configuration in JSON."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "s3.json").write_text(identities)
        s3_port = free_port()
        command = ["weed", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
        command += ["-master.telemetry=false", "-master.volumeSizeLimitMB=8", "-volume.max=32"]
        command += ["-s3", "-s3.config=s3.json", f"-s3.port={s3_port}", "-s3.port.iceberg=0"]
        command += [f"-s3.port.grpc={free_port()}"]
        for part in ("master", "volume", "filer"):
            command += [f"-{part}.port={free_port()}", f"-{part}.port.grpc={free_port()}"]
        command += [f"-{part}.localSocket={folder}/{part}.sock" for part in ("filer", "s3")]
        with running(command, folder):
            await_listener(s3_port)
            yield f"http://127.0.0.1:{s3_port}"
