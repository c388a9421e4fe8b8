"""PostgreSQL and PgBouncer, each in a temporary folder with its Unix socket."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from drivers import environment
from inbox import eventually
from servers import UNPRIVILEGED, await_socket, private_folder, running

VERSIONS = Path("/usr/lib/postgresql")


@contextmanager
def postgres(port: int | None = None) -> Iterator[dict[str, str]]:
    """Yields the variables that lead to it. With `port`, it also takes passwords on loopback."""
    found = sorted(VERSIONS.glob("*/bin/initdb"))
    assert found, f"no PostgreSQL in {VERSIONS}: install Debian's postgresql"
    programs = found[-1].parent
    with private_folder() as folder:
        variables = {"PGHOST": str(folder), "PGUSER": "holder", "PGDATABASE": "postgres"}
        variables |= {"PGPORT": str(port)} if port else {}
        env = environment(variables | {"LC_ALL": "C"})
        initdb = [*UNPRIVILEGED, f"{programs}/initdb", "--username=holder", "--encoding=UTF8"]
        initdb += ["--auth-local=trust", "--auth-host=scram-sha-256", "--no-sync", "data"]
        subprocess.run(initdb, cwd=folder, env=env, check=True)
        options = ["-D", "data", "-k", str(folder), "-c", "fsync=off", "-c", "max_connections=200"]
        options += ["-c", f"listen_addresses={'127.0.0.1' if port else ''}"]
        command = [*UNPRIVILEGED, f"{programs}/postgres", *options]
        with running(command, folder, env, signal.SIGINT):
            ready = [programs / "pg_isready", "--quiet"]
            eventually("PostgreSQL answers", lambda: subprocess.call(ready, env=env) == 0)
            yield variables


@contextmanager
def pgbouncer(server: dict[str, str], user: str) -> Iterator[dict[str, str]]:
    """Pools the transactions of `user`. Yields the variables that lead to it."""
    with private_folder() as folder:
        (folder / "users").write_text(f'"{user}" ""\n')
        (folder / "pgbouncer.ini").write_text(
            f"[databases]\n* = host={server['PGHOST']}\n"
            f"[pgbouncer]\nunix_socket_dir = {folder}\nlisten_port = 5432\n"
            "pool_mode = transaction\ndefault_pool_size = 60\n"
            "auth_type = trust\nauth_file = users\nlog_connections = 0\nlog_disconnections = 0\n"
        )
        with running([*UNPRIVILEGED, "/usr/sbin/pgbouncer", "pgbouncer.ini"], folder):
            await_socket(folder / ".s.PGSQL.5432")
            yield server | {"PGHOST": str(folder), "PGUSER": user}


def query(variables: dict[str, str], sql: str) -> str:
    psql = ["psql", "--no-psqlrc", "--no-align", "--tuples-only", "--command", sql]
    return subprocess.check_output(psql, env=environment(variables), text=True).strip()
