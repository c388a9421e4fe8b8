"""The shell guide's lines for Docker, ssh and psql stop their work on the other server.

The work creates the file `begun`, waits for `go`, and creates `finished`. Each line also runs
without the option that the guide adds, and its work then outlives the lock.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import pytest

from cluster import Cluster, await_listener, free_port
from drivers import PROGRAM, ROOT, TARGET
from inbox import PATIENCE, eventually
from postgres import postgres, query
from servers import private_folder, running
from test_manual import blocks

# .ci/tools.sh unpacks it here.
SSHD = TARGET / "tools/sshd/usr/sbin/sshd"
REPORT = """#!/bin/sh
cd {folder}; echo $$ > pid; : > begun
until [ -e go ]; do sleep 0.05; done; : > finished
"""
PROCEDURE = """CREATE PROCEDURE report() LANGUAGE plpgsql AS $$ BEGIN
    COPY (SELECT 1) TO '{folder}/begun';
    WHILE pg_stat_file('{folder}/go', true) IS NULL LOOP PERFORM pg_sleep(0.05); END LOOP;
    COPY (SELECT 1) TO '{folder}/finished';
END $$"""


@dataclass(frozen=True)
class Server:
    # What the guide's line has in place of what this test needs.
    words: dict[str, str]
    variables: dict[str, str]
    is_working: Callable[[], object]


def output(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True)


@contextmanager
def docker(folder: Path) -> Iterator[Server]:
    image = f"holdfast-test-{uuid4().hex}"
    shutil.copy("/bin/busybox", folder)
    (folder / "Dockerfile").write_text(
        "FROM scratch\nCOPY busybox /bin/sh\nCOPY busybox /bin/sleep\nCOPY report /opt/report\n"
    )

    def containers() -> list[str]:
        return output("docker", "ps", "--quiet", f"--filter=ancestor={image}").split()

    output("docker", "build", "--quiet", "--tag", image, folder)
    try:
        yield Server({"billing": f"--network none -v {folder}:{folder} {image}"}, {}, containers)
    finally:
        for container in containers():
            subprocess.call(["docker", "rm", "--force", container])
        output("docker", "rmi", "--force", image)


@contextmanager
def ssh(folder: Path) -> Iterator[Server]:
    port = free_port()
    for key in ("host", "user"):
        output("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key)
    (folder / "known").write_text(f"worker {(folder / 'host.pub').read_text()}")
    (folder / "passwd").write_text(f"root:*:0:0::{folder}:/bin/sh\nsshd:*:99:99::/:/bin/false\n")
    (folder / "sshd_config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {folder}/host\nPidFile none\nStrictModes no\n"
        f"AuthorizedKeysFile {folder}/user.pub\nAuthenticationMethods publickey\n"
    )
    (folder / "ssh_config").write_text(
        f"HostName 127.0.0.1\nPort {port}\nHostKeyAlias worker\nBatchMode yes\n"
        f"UserKnownHostsFile {folder}/known\nIdentityFile {folder}/user\nIdentityAgent none\n"
    )
    # The server needs a user and a folder, and logs each login. The machine gets none of these.
    script = "mount --bind passwd /etc/passwd; mount -t tmpfs run /run; mkdir /run/sshd; "
    script += 'mount -t tmpfs log /var/log; exec env --default-signal "$0" -D -e -f sshd_config'

    def is_working() -> bool:
        return Path("/proc", (folder / "pid").read_text().strip(), "cwd").exists()

    with running(["unshare", "--mount", "sh", "-ec", script, str(SSHD)], folder):
        await_listener(port)
        words = {"worker": f"-F {folder}/ssh_config worker", "/opt/report": f"{folder}/report"}
        yield Server(words, {}, is_working)


@contextmanager
def psql(folder: Path) -> Iterator[Server]:
    with postgres() as variables:
        query(variables, PROCEDURE.format(folder=folder))
        calls = "SELECT pid FROM pg_stat_activity WHERE query LIKE 'CALL%'"
        yield Server({}, variables, lambda: query(variables, calls))


# Each server, and the option that makes its work stop.
SERVERS = {
    "docker": (docker, "--init"),
    "ssh": (ssh, "-tt"),
    "psql": (psql, "-c client_connection_check_interval=500"),
}


@pytest.mark.parametrize("event", ["loss", "term", "loss-without-the-option"])
@pytest.mark.parametrize("program", SERVERS)
def test_the_work_stops(single: Cluster, program: str, event: str) -> None:
    lines = "".join(blocks("sh", ROOT / "docs/guide/shell.md")).splitlines()
    (line,) = [it for it in lines if f" {program} " in it]
    start, option = SERVERS[program]
    has_option = event != "loss-without-the-option"
    assert option in line
    with private_folder() as folder:
        (folder / "report").write_text(REPORT.format(folder=folder))
        (folder / "report").chmod(0o755)
        (folder / "holdfast").symlink_to(PROGRAM)
        with start(folder) as server:
            for word, ours in (server.words | ({} if has_option else {option: ""})).items():
                line = line.replace(word, ours)
            variables = server.variables | {"PATH": f"{folder}:{os.environ['PATH']}"}
            wrapper = single.spawn("sh", "-c", f"exec {line} < /dev/null", **variables)
            try:
                eventually("the work begins", (folder / "begun").exists)
                assert server.is_working()
                if event == "term":
                    wrapper.terminate()
                else:
                    shown = json.loads(single.holdfast("locks", "show", "nightly", "--json").stdout)
                    flags = [f"--token={shown['holder']['token']}", "--reason=test"]
                    single.holdfast("locks", "release", "nightly", *flags).check_returncode()
                assert wrapper.wait(PATIENCE.get()) != 0
                if has_option:
                    eventually("the work has ended", lambda: not server.is_working())
            finally:
                (folder / "go").touch()
            eventually("the work has ended", lambda: not server.is_working())
            assert (folder / "finished").exists() != has_option
