"""Real members, through the harness program, each behind a proxy that can cut it off."""

import itertools
import json
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

from drivers import CLIENTS, PROGRAM, TARGET, TIMEOUTS, Driver, environment
from inbox import PATIENCE, eventually

ETCDCTL = os.environ.get("ETCDCTL", "etcdctl")
MEMBERS = 3
# Seconds. No stall of a busy machine ends a session with this TTL.
LONG_TTL = 60
LOG_LINES = 15
# On a busy machine, a start or an election can take longer than the harness waits.
HARNESS_ATTEMPTS = 4
# No stall of a busy processor or disk causes an election either.
FLAGS = ("--election-timeout", "4000", "--heartbeat-interval", "400", "--unsafe-no-fsync=true")
# An empty variable leaves a client its default.
DEFAULT_TIMEOUTS = dict.fromkeys(TIMEOUTS, "")

urlopen = build_opener(ProxyHandler({})).open


# The kernel could give one of its own ports to another socket before the server binds it. These lie
# above those, and each worker of pytest has a share.
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_WORKERS = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
_PORTS = range(61_000 + _WORKER, 65_535, _WORKERS)
# Runs that share a machine begin at different ports.
_next_ports = itertools.islice(itertools.cycle(_PORTS), os.getpid() * 97 % len(_PORTS), None)


def free_port() -> int:
    for port in itertools.islice(_next_ports, len(_PORTS)):
        with suppress(OSError), socket.create_server(("", port)):
            return port
    raise AssertionError("no port is free")


def await_listener(port: int) -> None:
    def accepts() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    eventually(f"port {port} is open", accepts)


class Proxy:
    """Forwards TCP. While it is cut, connections stay open, and their bytes arrive after `heal`."""

    def __init__(self, target: str, host: str = "127.0.0.1", port: int = 0) -> None:
        self._host, self.port = host, port
        self.accepted: list[socket.socket] = []
        self.lead_to(target)
        self._flowing = threading.Event()
        self._flowing.set()
        self.refuses = False
        # A new connection waits so long, as in the queue of an overloaded member.
        self.queue_seconds = 0.0
        self.listen()
        self.url = f"{target.split(':')[0]}://{host}:{self.port}"

    def listen(self) -> None:
        self._listener = socket.create_server((self._host, self.port))
        self.port = self._listener.getsockname()[1]
        self.is_listening = True
        threading.Thread(target=self._accept, args=[self._listener], daemon=True).start()

    def stop_listening(self) -> None:
        """The kernel then refuses connections, as it does for a process that has died."""
        if self.is_listening:
            self.is_listening = False
            self._listener.shutdown(socket.SHUT_RDWR)
            self._listener.close()

    def lead_to(self, target: str) -> None:
        """Closes all connections. Later ones go to `target`."""
        self._target = ("127.0.0.1", int(target.split(":")[2]))
        for client in self.accepted.copy():
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def cut(self) -> None:
        self._flowing.clear()

    def heal(self) -> None:
        self._flowing.set()

    def close(self) -> None:
        self.heal()
        self.stop_listening()

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                self.accepted.append(client)
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError):
            if self.refuses:
                return
            time.sleep(self.queue_seconds)
            with socket.create_connection(self._target) as member:
                back = threading.Thread(target=self._copy, args=(member, client), daemon=True)
                back.start()
                self._copy(client, member)
                back.join()

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                self._flowing.wait()
                sink.sendall(data)
        self._flowing.wait()
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


class Cluster(ExitStack):
    """Three members, with the harness's `settings`. Leaving it ends them and their clients."""

    def __init__(self, *flags: str, **settings: Any) -> None:
        super().__init__()
        self._settings = {"members": MEMBERS, "flags": [*FLAGS, *flags], **settings}

    def __enter__(self) -> "Cluster":
        with ExitStack() as stack:
            self._harness = stack.enter_context(
                subprocess.Popen(
                    [TARGET / "debug/harness"],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
            )
            self.state = self.do("start", **self._settings)
            stack.callback(self._print_logs)
            self.push(stack.pop_all())
        self.endpoints: list[str] = self.state["endpoints"]
        self.variables = {"ETCDCTL_ENDPOINTS": ",".join(self.endpoints)}
        for field, variable in (("ca", "CACERT"), ("cert", "CERT"), ("key", "KEY")):
            if field in self.state:
                self.variables[f"ETCDCTL_{variable}"] = self.state[field]
        if "user" in self.state:
            self.variables["ETCDCTL_USER"] = f"{self.state['user']}:{self.state['password']}"
        return self

    def _print_logs(self) -> None:
        for path in self.state["logs"]:
            with open(path, encoding="utf-8", errors="replace") as log:
                print(f"--- {path}\n{''.join(log.readlines()[-LOG_LINES:])}")

    def do(self, do: str, **fields: Any) -> dict[str, Any]:
        assert self._harness.stdin
        assert self._harness.stdout
        for _ in range(HARNESS_ATTEMPTS):
            print(f"harness: {do} {fields}")
            print(json.dumps({"do": do, **fields}), file=self._harness.stdin, flush=True)
            reply: dict[str, Any] = json.loads(self._harness.stdout.readline())
            if not reply.get("error", "").startswith("timed out"):
                break
        assert "error" not in reply, reply
        return reply

    def leader(self) -> int:
        return int(self.do("leader")["leader"])

    def proxies(self, host: str = "127.0.0.1") -> list[Proxy]:
        return [self.proxy(endpoint, host) for endpoint in self.endpoints]

    def proxy(self, target: str, host: str = "127.0.0.1", port: int = 0) -> Proxy:
        proxy = Proxy(target, host, port)
        self.callback(proxy.close)
        return proxy

    def spawn(self, *command: Any, **variables: str) -> "subprocess.Popen[str]":
        """Starts a program with this cluster's variables. It ends with the cluster."""
        process = subprocess.Popen(
            command,
            env=environment(self.variables | variables),
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

        def end() -> None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            print(process.communicate()[0])

        self.callback(end)
        return process

    def holdfast(self, *arguments: Any, **variables: str) -> "subprocess.CompletedProcess[str]":
        env = environment(self.variables | variables)
        return subprocess.run([PROGRAM, *arguments], env=env, capture_output=True, text=True)

    def post(self, path: str, body: Any, member: int = 0) -> Any:
        """Makes a call in JSON."""
        url, headers = self.endpoints[member] + path, {"Content-Type": "application/json"}
        request = Request(url, json.dumps(body).encode(), headers)
        with urlopen(request, timeout=PATIENCE.get()) as answer:
            return json.load(answer)

    def applied(self) -> int:
        """The number of entries that are committed."""
        # This read waits until the member has applied them all.
        self.post("/v3/kv/range", {"key": "YQ=="})
        return int(self.post("/v3/maintenance/status", {})["raftAppliedIndex"])

    def add_user(self, name: str, password: str, prefix: str) -> None:
        self.etcdctl("user", "add", f"{name}:{password}")
        self.etcdctl("role", "add", name)
        self.etcdctl("role", "grant-permission", name, "--prefix", "readwrite", prefix)
        self.etcdctl("user", "grant-role", name, name)

    def launch(self, client: str, via: list[Proxy] | None = None, **variables: str) -> Driver:
        if via:
            variables["ETCDCTL_ENDPOINTS"] = ",".join(proxy.url for proxy in via)
        driver = Driver(client, self.variables | variables)
        self.callback(driver.kill)
        return driver

    def connect(
        self,
        client: str,
        via: list[Proxy] | None = None,
        ttl: int = LONG_TTL,
        timeout: float = 20,
        hook: dict[str, Any] | None = None,
        **variables: str,
    ) -> Driver:
        driver = self.launch(client, via, **variables)
        options = {} if hook is None else {"hook": hook}
        driver.run("connect", ttl=ttl, grace=2, owner=client, timeout=timeout, **options)
        return driver

    def connect_all(
        self,
        via: list[Proxy] | None = None,
        ttl: int = LONG_TTL,
        clients: Sequence[str] = CLIENTS,
        **options: Any,
    ) -> list[Driver]:
        return [self.connect(client, via, ttl, **options) for client in clients]

    def etcdctl(self, *arguments: str) -> str:
        command = [ETCDCTL, *arguments]
        return subprocess.check_output(command, env=environment(self.variables), text=True)

    def places(self, name: str) -> list[str]:
        return self.etcdctl("get", "--prefix", "--keys-only", f"{name}/").split()

    def await_places(self, name: str, count: int) -> None:
        eventually(f"{name} has {count} places", lambda: len(self.places(name)) == count)


class RecommendedCluster(Cluster):
    """From `holdfast init`, with no further flag. Its clients may use only `prefixes`."""

    def __init__(self, *prefixes: str) -> None:
        super().__init__(flags=[], init=prefixes)

    def connect_with_defaults(
        self, client: str, via: list[Proxy] | None = None, **options: float
    ) -> Driver:
        """Only `options` and the driver's limit for single calls differ from the defaults."""
        driver = self.launch(client, via, **DEFAULT_TIMEOUTS)
        driver.run("connect", owner=client, **options)
        return driver
