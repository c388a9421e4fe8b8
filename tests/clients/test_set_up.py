"""Clusters from `holdfast init`, and the mistakes that people make with settings and files."""

import base64
import json
import re
import shutil
import signal
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster import free_port
from drivers import CLIENTS, PROGRAM, Driver, environment, lock
from inbox import eventually


class Site(ExitStack):
    """The files of the members a, b and c, which have loopback addresses of their own."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder, self.variables, self.members = folder, {}, {}
        high, low = divmod(free_port(), 256)
        self.hosts = {name: f"127.{high}.{low}.{ord(name)}" for name in "abc"}
        self.run("init", "--out=.", *(f"{name}={host}:2479" for name, host in self.hosts.items()))
        self.variables = dict(re.findall(r"export (\w+)=(.*)", (folder / "admin.env").read_text()))

    def run(self, *words: str, code: int | None = 0, **variables: str) -> str:
        env = environment(self.variables | variables)
        done = subprocess.run(
            [PROGRAM, *words], cwd=self.folder, env=env, capture_output=True, text=True, timeout=120
        )
        assert code in (None, done.returncode), done
        return done.stdout + done.stderr

    def start(self, name: str, *flags: str) -> None:
        files = [f"--config-file={name}/holdfast.yaml", f"--log-outputs=stderr,{name}.log"]
        self.members[name] = subprocess.Popen(
            [PROGRAM, *files, *flags], cwd=self.folder, env=environment({})
        )
        self.callback(self.stop, name)

    def stop(self, name: str) -> None:
        self.members[name].kill()
        self.members[name].wait()

    def logs(self, name: str, text: str) -> None:
        log = self.folder / f"{name}.log"
        eventually(f"{name} logs {text}", lambda: log.exists() and re.search(text, log.read_text()))

    def leader(self) -> str | None:
        members = json.loads(self.run("status", "--json", code=None))["members"]
        return next((it["name"] for it in members if it["role"] == "leader"), None)

    def settle(self) -> None:
        eventually("all is well", lambda: "all is well" in self.run("status", code=None))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with Site(tmp_path) as site:
        yield site


def test_steps_in_the_wrong_order_name_the_missing_one(site: Site) -> None:
    site.start("a")
    site.logs("a", "waits for")
    assert "once its cluster has formed" in site.run("status", code=1)
    for name in "bc":
        site.start(name)
    site.settle()
    host = site.hosts["a"].rpartition(".")[0] + ".4"
    site.run("init", "--out=.", "--add", f"d={host}:2479")
    site.start("d")
    site.logs("d", "to join that cluster, run `holdfast member add`")
    site.stop("d")
    site.run("member", "add", "d", f"--peer-urls=https://{host}:2480")
    eventually("d is missed", lambda: "has never started" in site.run("status", code=None))
    assert "already" in site.run("member", "add", "d", f"--peer-urls=http://{host}:2480", code=1)
    site.start("d")
    site.settle()


def test_the_cluster_is_secure_from_its_first_request(site: Site) -> None:
    assert {it.suffix for it in site.folder.rglob("*") if it.stat().st_mode & 0o077} <= {".crt"}
    password = site.variables["ETCDCTL_USER"].removeprefix("root:")
    assert not any(password in file.read_text() for file in site.folder.glob("?/*"))
    assert "not empty" in site.run("init", "--out=.", "x=127.0.0.1", code=1)
    assert "exists" in site.run("init", "--out=.", "--add", "a=127.0.0.1", code=1)
    for name in "abc":
        site.start(name)
    assert "requires authentication" in site.run("put", "k", "v", "--user=", code=1)
    for client in CLIENTS:
        driver = Driver(client, site.variables)
        site.callback(driver.kill)
        driver.run("connect", ttl=60, grace=1, owner=client)
        driver.hold(lock(client))
    peer = [
        "curl",
        "-s",
        "--noproxy",
        "*",
        "--cacert",
        "a/peer-ca.crt",
        f"https://{site.hosts['a']}:2480",
    ]
    logins = (["--cert", "b/peer.pem"], ["--cert", "b/server.pem"], ["--user", f"root:{password}"])
    assert [subprocess.call(peer + it, cwd=site.folder) == 0 for it in logins] == [
        True,
        False,
        False,
    ]

    site.run("get", "k", "--user=ghost:wrong", code=1)
    site.run("get", "k", "--user=ghost:wrong", f"--endpoints={site.hosts['a']}:2479", code=1)
    site.logs("a", "a login has failed.*ghost")
    site.run("auth", "disable")
    site.stop("a")
    site.start("a")
    site.logs("a", "authentication is off")
    site.run("get", "k", "--user=")


def test_a_reload_refuses_what_check_finds(site: Site) -> None:
    for name in "abc":
        site.start(name)
    site.settle()
    site.run("check", "--config-file=a/holdfast.yaml")
    shutil.copy(site.folder / "b/server.pem", site.folder / "a/peer.pem")
    wrong = ["--log-level=loud", "--max-txn-ops=many"]
    faults = site.run("check", "--config-file=a/holdfast.yaml", *wrong, code=1)
    for fault in ("loud", "many", "clientAuth", "UnknownIssuer", site.hosts["a"]):
        assert fault in faults
    (site.folder / "a.log").unlink()
    site.members["a"].send_signal(signal.SIGHUP)
    site.logs("a", "SIGHUP")
    eventually("it is reported", lambda: "a: its new TLS files" in site.run("status", code=None))
    site.stop("c")
    site.stop("b")
    site.start("b")
    site.run("get", "k")
    site.start("c")
    site.run("init", "--renew", "--out=.")
    site.settle()


def test_files_as_people_save_them(site: Site) -> None:
    file, other = site.folder / "a/peer-ca.crt", (site.folder / "ca.crt").read_text()
    own = file.read_text()
    for content, verdict in {
        (own + other).encode("utf-8-sig"): "no fault",
        own.encode("utf-16"): "save the file in UTF-8",
        (other.strip() + own).encode(): "no fault",
        json.dumps(own).encode(): "no fault",
        own.replace("\n", "\r    ").encode(): "no fault",
        (other + "# " + own.replace("\n", "\n# ")).encode(): "UnknownIssuer",
        ("OLD " + own + other).encode(): "UnknownIssuer",
        ("#" + other + own).encode(): "no fault",
        (own + other[:200]).encode(): "section 2 is cut off",
        (own + other[200:]).encode(): "lacks the line",
        ssl.PEM_cert_to_DER_cert(own): "DER",
        base64.b64encode(own.encode()): "base64",
    }.items():
        file.write_bytes(content)
        assert verdict in site.run("check", "--config-file=a/holdfast.yaml", code=None), content
    for folder, cause in {"da\rta": "carriage return", '"data"': "quotes"}.items():
        assert cause in site.run("check", code=1, ETCD_DATA_DIR=folder)


def test_of_members_that_once_ran_alone_only_one_starts(site: Site) -> None:
    for name in "ab":
        site.start(name, f"--initial-cluster={name}=https://{site.hosts[name]}:2480")
        site.logs(name, "ready to serve")
    for name in "ba":
        site.stop(name)
        assert "once ran alone" in site.run("--config-file=b/holdfast.yaml", code=2)


def test_a_member_that_once_ran_alone_waits_for_a_slow_peer(site: Site) -> None:
    for name in "ab":
        site.start(name, f"--initial-cluster={name}=https://{site.hosts[name]}:2480")
        site.logs(name, "ready to serve")
    site.stop("b")
    site.members["a"].send_signal(signal.SIGSTOP)
    # Longer than the deadline of one question.
    threading.Timer(3, site.members["a"].send_signal, [signal.SIGCONT]).start()
    assert "once ran alone" in site.run("--config-file=b/holdfast.yaml", code=2)


def test_a_member_that_was_forced_anew_starts_beside_its_former_peers(site: Site) -> None:
    for name in "abc":
        site.start(name)
    site.settle()
    for flags in (["--force-new-cluster"], []):
        site.stop("a")
        site.start("a", *flags)
        site.run("get", "k", f"--endpoints={site.hosts['a']}:2479")


def test_a_tie_breaker_leads_only_as_long_as_it_must(site: Site) -> None:
    for name in "abc":
        site.start(name, f"--holdfast-avoid-leading={name == 'c'}".lower())
    site.settle()
    eventually("another leads", lambda: site.leader() in ("a", "b"))
    site.run("move-leader", "a")
    site.stop("b")
    site.run("put", "k", "only a and c have this")
    site.stop("a")
    site.start("b")
    site.logs("c", "transferred leadership")
    eventually("b leads", lambda: site.leader() == "b")
    assert "only a and c" in site.run("get", "k")
