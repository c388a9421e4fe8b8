"""Three members of each rival other than etcd, on loopback."""

import json
import os
import pwd
import signal
import socket
import subprocess
import tempfile
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import tools
from members import free_ports, plain_variables, process_seconds, until

THREE = range(3)
START_SECONDS = 60
ZOOKEEPER_JARS = ["zookeeper", "zookeeper-jute", "metrics-core", "snappy-java", "commons-io"]
ZOOKEEPER_JARS += ["slf4j-api", "slf4j-nop", "netty-buffer", "netty-codec", "netty-common"]
ZOOKEEPER_JARS += ["netty-handler", "netty-resolver", "netty-transport"]


class Rival(ExitStack):
    """Its processes and files end with the `with` statement."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(
            self.enter_context(tempfile.TemporaryDirectory(prefix="holdfast-bench-"))
        )
        # Each member has one for clients, and two for its peers.
        self.ports, self.peer_ports, self.other_ports = (free_ports(3) for _ in THREE)
        self.version = ""
        # Returns the ports that a client gets.
        self.entry: Callable[[], list[int]] = lambda: self.ports
        self._pids: list[int] = []

    def file(self, name: str, text: str) -> Path:
        (self.folder / name).parent.mkdir(exist_ok=True)
        (self.folder / name).write_text(text)
        return self.folder / name

    def spawn(self, *words: object, end: int = signal.SIGKILL, **more: Any) -> None:
        with (self.folder / "log").open("a") as log:
            process = subprocess.Popen(
                list(map(str, words)),
                cwd=self.folder,
                env=plain_variables(),
                stdout=log,
                stderr=log,
                **more,
            )
        self.callback(process.wait)
        self.callback(process.send_signal, end)
        self._pids.append(process.pid)

    def wait_for(self, what: str, holds: Callable[[], object]) -> None:
        try:
            until(what, holds, START_SECONDS)
        except TimeoutError as error:
            raise TimeoutError(f"{error}: {(self.folder / 'log').read_text()[-1000:]}") from None

    def enter_at_leader(self, leads: Callable[[int], bool]) -> None:
        self.entry = lambda: [port for port in self.ports if leads(port)]
        self.wait_for("a member leads", self.entry)

    def variables(self, *, via_follower: bool = False) -> dict[str, str]:
        assert not via_follower
        endpoints = ",".join(f"127.0.0.1:{port}" for port in self.entry())
        return plain_variables() | {"ETCDCTL_ENDPOINTS": endpoints}

    def cpu_seconds(self) -> float:
        """Includes the children that PostgreSQL has now."""
        total = 0.0
        for pid in self._pids:
            total += process_seconds(pid)
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                with suppress(OSError):
                    total += process_seconds(int(child))
        return total

    def commits(self) -> float:
        return 0


def zookeeper(rival: Rival) -> None:
    jars = tools.installed() / "debian/usr/share/java"
    rival.version = next(jars.glob("zookeeper-[0-9]*.jar")).stem.removeprefix("zookeeper-")
    peers = [
        f"server.{it + 1}=127.0.0.1:{rival.peer_ports[it]}:{rival.other_ports[it]}" for it in THREE
    ]
    shared = ["tickTime=2000", "initLimit=10", "syncLimit=5", "maxClientCnxns=0", *peers]
    shared += ["admin.enableServer=false", "clientPortAddress=127.0.0.1"]
    class_path = ":".join(f"{jars}/{it}.jar" for it in ZOOKEEPER_JARS)
    for member, port in enumerate(rival.ports):
        data = rival.file(f"{member}/myid", str(member + 1)).parent
        settings = rival.file(
            f"{member}.cfg", "\n".join([*shared, f"dataDir={data}", f"clientPort={port}"])
        )
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        rival.spawn("java", "-Xmx1g", "-XX:+UseParallelGC", "-cp", class_path, main, settings)

    def leads(port: int) -> bool:
        with socket.create_connection(("127.0.0.1", port), timeout=5) as connection:
            connection.sendall(b"srvr")
            return "Mode: leader" in connection.makefile().read()

    rival.enter_at_leader(leads)


def consul(rival: Rival) -> None:
    program = tools.installed() / "conda/bin/consul"
    rival.version = tools.version(program)
    for member, port in enumerate(rival.ports):
        ports = {"server": rival.peer_ports[member], "serf_lan": rival.other_ports[member]}
        settings = {
            "server": True,
            "bootstrap_expect": 3,
            "node_name": f"n{member}",
            "data_dir": str(member),
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "ports": ports | {"http": port, "serf_wan": -1, "dns": -1},
            "retry_join": [
                f"127.0.0.1:{it}" for it in rival.other_ports if it != ports["serf_lan"]
            ],
            "retry_interval": "200ms",
            "log_level": "warn",
            "disable_update_check": True,
            "disable_anonymous_signature": True,
            "performance": {"raft_multiplier": 1},
        }
        rival.spawn(
            program, "agent", "-config-file", rival.file(f"{member}.json", json.dumps(settings))
        )

    def get(port: int, path: str) -> Any:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{port}/v1/{path}", timeout=5) as response:
            return json.load(response)

    rival.enter_at_leader(
        lambda port: get(port, "agent/self")["Stats"]["consul"]["leader"] == "true"
    )
    # A session needs its node's check.
    rival.wait_for("all are healthy", lambda: len(get(rival.ports[0], "health/state/passing")) == 3)


def nats(rival: Rival) -> None:
    """By default it would sync only every two minutes. The client finds the leader."""
    program = tools.installed() / "debian/usr/sbin/nats-server"
    rival.version = tools.version(program)
    routes = [f"nats://127.0.0.1:{port}" for port in rival.peer_ports]
    for member, port in enumerate(rival.ports):
        settings = {
            "server_name": str(member),
            "listen": f"127.0.0.1:{port}",
            "jetstream": {"store_dir": str(rival.folder / str(member)), "sync_interval": "always"},
            "cluster": {
                "name": "bench",
                "listen": f"127.0.0.1:{rival.peer_ports[member]}",
                "routes": routes,
            },
        }
        rival.spawn(program, "-c", rival.file(f"{member}.conf", json.dumps(settings, indent=1)))
    log = rival.folder / "log"
    rival.wait_for("JetStream has a leader", lambda: "new metadata leader" in log.read_text())


def postgresql(rival: Rival) -> None:
    """A primary that waits for one of two standbys."""
    programs = tools.installed() / "conda/bin"
    rival.version = tools.version(programs / "postgres")
    user: dict[str, Any] = {}
    if os.geteuid() == 0:
        # It refuses to run as root.
        nobody = pwd.getpwnam("nobody")
        user = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        os.chown(rival.folder, nobody.pw_uid, nobody.pw_gid)
    primary = f"host=127.0.0.1 port={rival.ports[0]} user=bench dbname=postgres"

    def run(program: str, *words: str, check: bool = True) -> str:
        command = [str(programs / program), *words]
        done = subprocess.run(
            command, cwd=rival.folder, env=plain_variables(), capture_output=True, text=True, **user
        )
        if check and done.returncode:
            raise RuntimeError(f"{program}: {done.stderr}")
        return str(done.stdout).strip()

    def has_standbys(count: int) -> bool:
        query = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
        return run("psql", "-XAtc", query, primary, check=False) == str(count)

    def start(member: int) -> None:
        place = ["-D", member, "-h", "127.0.0.1", "-p", rival.ports[member], "-k", ""]
        standbys = "--synchronous_standby_names=ANY 1 (*)"
        rival.spawn(programs / "postgres", *place, standbys, end=signal.SIGQUIT, **user)
        rival.wait_for("the standbys stream", lambda: has_standbys(member))

    run("initdb", "-D", "0", "-U", "bench", "-A", "trust", "--locale=C", "--no-sync")
    start(0)
    for standby in (1, 2):
        run("pg_basebackup", "-D", str(standby), "-d", primary, "-R", "-c", "fast")
        start(standby)
