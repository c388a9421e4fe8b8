"""A PostgreSQL server in a temporary folder, which listens only on a Unix socket there."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from drivers import environment
from inbox import eventually

VERSIONS = Path("/usr/lib/postgresql")


@contextmanager
def postgres() -> Iterator[dict[str, str]]:
    """Yields the variables that lead to it."""
    found = sorted(VERSIONS.glob("*/bin/initdb"))
    assert found, f"no PostgreSQL in {VERSIONS}: install Debian's postgresql"
    programs = found[-1].parent
    # It refuses to run as root.
    user = "nobody" if os.geteuid() == 0 else None
    # The argument `user` of Popen would run the fork handlers of grpcio, which can crash.
    as_user = ["setpriv", f"--reuid={user}"] if user else []
    with tempfile.TemporaryDirectory() as folder:
        if user:
            shutil.chown(folder, user)
        variables = {"PGHOST": folder, "PGUSER": "holder", "PGDATABASE": "postgres"}
        env = environment(variables | {"LC_ALL": "C"})
        initdb = ["--username=holder", "--auth=trust", "--encoding=UTF8", "--no-sync", "data"]
        subprocess.run([*as_user, programs / "initdb", *initdb], cwd=folder, env=env, check=True)
        options = ["-D", "data", "-k", folder, "-c", "listen_addresses=", "-c", "fsync=off"]
        command = [*as_user, programs / "postgres", *options]
        with subprocess.Popen(command, cwd=folder, env=env) as server:
            try:
                ready = [programs / "pg_isready", "--quiet"]
                eventually("PostgreSQL answers", lambda: subprocess.call(ready, env=env) == 0)
                yield variables
            finally:
                server.send_signal(signal.SIGINT)


def query(variables: dict[str, str], sql: str) -> str:
    psql = ["psql", "--no-psqlrc", "--no-align", "--tuples-only", "--command", sql]
    return subprocess.check_output(psql, env=environment(variables), text=True).strip()
