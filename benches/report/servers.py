"""Three members of each rival other than etcd, on loopback."""

import json
import os
import pwd
import signal
import socket
import ssl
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
ZOOKEEPER_JARS += ["netty-transport-native-epoll", "netty-transport-native-unix-common"]
# The only user of a secure cluster.
USER, PASSWORD = "app", "app-password"
# A KV bucket, whose "republish" notifies the lean waiters of a delete.
NATS_BUCKET = {
    "name": "KV_locks",
    "subjects": ["$KV.locks.>"],
    "num_replicas": 3,
    "storage": "file",
    "max_msgs_per_subject": 1,
    "discard": "new",
    "allow_rollup_hdrs": True,
    "deny_delete": True,
    "max_age": 600 * 10**9,
    "allow_direct": True,
    "republish": {"src": "$KV.locks.shared.>", "dest": "seen.>"},
}


class Rival(ExitStack):
    """Its processes and files end with the `with` statement.

    A secure one has TLS for its clients, and a user that may use only its locks. Only ZooKeeper and
    NATS can be secure.
    """

    def __init__(self, *, is_secure: bool) -> None:
        super().__init__()
        self.folder = Path(
            self.enter_context(tempfile.TemporaryDirectory(prefix="holdfast-bench-"))
        )
        # Each member has one for clients, and two for its peers.
        self.ports, self.peer_ports, self.other_ports = (free_ports(3) for _ in THREE)
        self.version = ""
        self._leads: Callable[[int], bool] = lambda port: port == self.ports[0]
        self._pids: list[int] = []
        self.is_secure = is_secure
        self.certificate, self.key = self.folder / "certificate.pem", self.folder / "key.pem"
        if is_secure:
            self._sign()

    def _sign(self) -> None:
        """With the kind of key that the harness gives to Holdfast and etcd."""
        line = (
            "openssl req -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=bench"
        )
        more = ["-addext", "subjectAltName=IP:127.0.0.1", "-out", self.certificate]
        words = map(str, [*line.split(), *more, "-keyout", self.key])
        subprocess.run(list(words), check=True, capture_output=True)

    def secured(self, connection: socket.socket) -> socket.socket:
        """Begins TLS if the cluster has it."""
        if not self.is_secure:
            return connection
        context = ssl.create_default_context(cafile=self.certificate)
        return context.wrap_socket(connection, server_hostname="127.0.0.1")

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
        self._leads = leads
        self.wait_for("a member leads", lambda: any(map(leads, self.ports)))

    def variables(self, *, via_follower: bool = False) -> dict[str, str]:
        """For a client of the leader, or of both followers."""
        chosen = (f"127.0.0.1:{it}" for it in self.ports if self._leads(it) != via_follower)
        variables = {"ENDPOINTS": ",".join(chosen)}
        if self.is_secure:
            variables |= {"CACERT": str(self.certificate), "USER": USER, "PASSWORD": PASSWORD}
        return plain_variables() | {f"ETCDCTL_{name}": it for name, it in variables.items()}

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


def connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=5)


def zookeeper(rival: Rival) -> None:
    jars = tools.installed() / "debian/usr/share/java"
    rival.version = next(jars.glob("zookeeper-[0-9]*.jar")).stem.removeprefix("zookeeper-")
    peers = [
        f"server.{it + 1}=127.0.0.1:{rival.peer_ports[it]}:{rival.other_ports[it]}" for it in THREE
    ]
    port_name = "secureClientPort" if rival.is_secure else "clientPort"
    shared = ["tickTime=2000", "initLimit=10", "syncLimit=5", "maxClientCnxns=0", *peers]
    shared += ["admin.enableServer=false", f"{port_name}Address=127.0.0.1"]
    if rival.is_secure:
        store = rival.file("store.pem", rival.key.read_text() + rival.certificate.read_text())
        shared += ["serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory"]
        shared += [f"ssl.keyStore.location={store}", "ssl.clientAuth=none"]
    class_path = ":".join(f"{jars}/{it}.jar" for it in ZOOKEEPER_JARS)
    for member, port in enumerate(rival.ports):
        data = rival.file(f"{member}/myid", str(member + 1)).parent
        settings = rival.file(
            f"{member}.cfg", "\n".join([*shared, f"dataDir={data}", f"{port_name}={port}"])
        )
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        rival.spawn("java", "-Xmx1g", "-XX:+UseParallelGC", "-cp", class_path, main, settings)

    def leads(port: int) -> bool:
        with rival.secured(connect(port)) as connection:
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
    """By default it would sync only every two minutes."""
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
        if rival.is_secure:
            rights = {"publish": ["$KV.locks.>", "$JS.API.>"], "subscribe": ["inbox.>", "seen.>"]}
            user = {"user": USER, "password": PASSWORD, "permissions": rights}
            settings["authorization"] = {"users": [user]}
            settings["tls"] = {"cert_file": str(rival.certificate), "key_file": str(rival.key)}
        rival.spawn(program, "-c", rival.file(f"{member}.conf", json.dumps(settings, indent=1)))
    log = rival.folder / "log"
    rival.wait_for("JetStream has a leader", lambda: "new metadata leader" in log.read_text())

    def replicas(verb: str, body: str = "") -> Any:
        return nats_call(rival, f"$JS.API.STREAM.{verb}.KV_locks", body).get("cluster", {})

    def is_on_all() -> bool:
        others = replicas("CREATE", json.dumps(NATS_BUCKET)).get("replicas", [])
        return [it["current"] for it in others] == [True, True]

    rival.wait_for("all members have the bucket", is_on_all)
    rival.enter_at_leader(
        lambda port: replicas("INFO").get("leader") == str(rival.ports.index(port))
    )


def nats_call(rival: Rival, subject: str, body: str) -> Any:
    with connect(rival.ports[0]) as plain:
        # The server sends its INFO before TLS begins.
        with plain.makefile() as lines:
            lines.readline()
        with rival.secured(plain) as connection, connection.makefile() as lines:
            login = json.dumps({"verbose": False, "user": USER, "pass": PASSWORD})
            request = f"SUB inbox.setup 1\r\nPUB {subject} inbox.setup {len(body)}\r\n{body}\r\n"
            connection.sendall(f"CONNECT {login}\r\n{request}".encode())
            return json.loads(next((it for it in lines if it.startswith("{")), "{}"))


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
