"""Three members whose links to each other can be cut, while their clients still reach them."""

import json
import os
import socket
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any
from urllib.request import Request

from cluster import MEMBERS, Proxy, free_port, urlopen
from drivers import PROGRAM, environment
from inbox import eventually

# Seconds. A member without a quorum answers later.
CALL_TIMEOUT = 3


def inode_of_caller(accepted: socket.socket) -> str | None:
    """The inode of the other end of a connection on loopback."""
    ports = [f"{address[1]:04X}" for address in (accepted.getpeername(), accepted.getsockname())]
    for line in Path("/proc/net/tcp").read_text().splitlines():
        fields = line.split()
        if [address[-4:] for address in fields[1:3]] == ports:
            return fields[9]
    return None


def has_socket(pid: int, inode: str | None) -> bool:
    with suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                if os.readlink(descriptor) == f"socket:[{inode}]":
                    return True
    return False


class PeerPort(Proxy):
    """A member's advertised peer port, with one link for each member that calls it."""

    def __init__(self, target: str, pids: Callable[[], list[int]]) -> None:
        self.links = [Proxy(target) for _ in range(MEMBERS)]
        self._pids = pids
        super().__init__(target, port=free_port())

    def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError):
            inode = inode_of_caller(client)
            for link, pid in zip(self.links, self._pids(), strict=False):
                if has_socket(pid, inode):
                    return link._serve(client)

    def close(self) -> None:
        super().close()
        for link in self.links:
            link.close()


class Members(ExitStack):
    def __init__(self, folder: Path, log: IO[str] | None = None) -> None:
        super().__init__()
        self._folder, self._log = folder, log
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(MEMBERS)]
        self._peer_urls = [f"http://127.0.0.1:{free_port()}" for _ in range(MEMBERS)]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self._ports = [PeerPort(url, self._pids) for url in self._peer_urls]
        for port in self._ports:
            self.callback(port.close)

    def _pids(self) -> list[int]:
        return [process.pid for process in list(self.processes.values())]

    def start(self, member: int, *flags: str) -> None:
        founders = ",".join(f"m{number}={port.url}" for number, port in enumerate(self._ports))
        url = f"http://{self.addresses[member]}"
        command = [PROGRAM, f"--name=m{member}", f"--initial-cluster={founders}"]
        command += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
        command += [f"--listen-peer-urls={self._peer_urls[member]}", "--unsafe-no-fsync=true"]
        command += [f"--initial-advertise-peer-urls={self._ports[member].url}"]
        if not self._ports[member].is_listening:
            self._ports[member].listen()
        process = subprocess.Popen(
            [*command, *flags], cwd=self._folder, env=environment({}), stderr=self._log
        )
        self.processes[member] = self.enter_context(process)
        self.callback(process.kill)

    def kill(self, member: int) -> int:
        """Returns its exit code. The refused port lets its peers elect a leader at once."""
        self._ports[member].stop_listening()
        self.processes[member].kill()
        return self.processes[member].wait()

    def _links_of(self, member: int) -> list[Proxy]:
        return [*self._ports[member].links, *(port.links[member] for port in self._ports)]

    def cut_off(self, member: int) -> None:
        for link in self._links_of(member):
            link.cut()

    def heal(self, member: int) -> None:
        for link in self._links_of(member):
            link.heal()

    def post(self, member: int, path: str, body: Any) -> Any:
        """The answer of a call in JSON, or None if it has failed."""
        request = Request(f"http://{self.addresses[member]}{path}", json.dumps(body).encode())
        with suppress(OSError), urlopen(request, timeout=CALL_TIMEOUT) as answer:
            return json.load(answer)
        return None

    def serves(self, member: int) -> bool:
        return self.post(member, "/v3/kv/range", {"key": "AA=="}) is not None

    def await_all(self) -> None:
        eventually("all members serve", lambda: all(map(self.serves, range(MEMBERS))))

    def leader(self) -> int:
        self.await_all()
        states = [self.post(member, "/v3/maintenance/status", {}) for member in range(MEMBERS)]
        return [it["header"]["member_id"] for it in states].index(states[0]["leader"])
