"""A real, temporary member for the tests of your program.

    with holdfast_client.testing.Member() as member:
        hf = member.connect()

Under pytest, the fixture `holdfast_member` gives one to each test that names it, and redirects all
clients to it.
"""

import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Self, Unpack

from . import _redirect
from ._errors import Refused, Unavailable
from ._machine import CLOSE_SECONDS
from ._settings import Options, to_name
from ._threads import Client, connect
from ._waiting import block

__all__ = ["Member"]

_ENDPOINTS = "ETCDCTL_ENDPOINTS"


class Member:
    """A cluster of one, which has no files and ends with this process at the latest.

    It is the program in `HOLDFAST_BIN`, or else `holdfast` on the path. `endpoint` is its URL.
    """

    def __init__(self) -> None:
        command = [os.environ.get("HOLDFAST_BIN") or "holdfast", "test-member"]
        cure = "put the binary `holdfast` on the path, or name it in HOLDFAST_BIN"
        pipe = subprocess.PIPE
        try:
            self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0)
        except OSError as error:
            raise Unavailable(f"cannot start {command[0]}: {error.strerror}; {cure}") from None
        self._clients: list[Client] = []
        self._turn = threading.Lock()
        self.endpoint = self._read()
        self._address = self.endpoint.removeprefix("http://")
        _redirect.members.add(self._address)
        if not self.endpoint:
            self.close()
            raise Unavailable(f"{command[0]} has not started a member: {cure}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def connect(self, **options: Unpack[Options]) -> Client:
        """Returns a client for threads, which is closed with the member."""
        client = connect(self.endpoint, **options)
        self._clients.append(client)
        return client

    @contextmanager
    def redirect(self) -> Iterator[None]:
        """Sends all clients of this process to this member for a `with` block.

        That includes clients that exist already, and those with endpoints of their own, unless
        these name another `Member`. Each gets a new session, which ends with the block. Child
        processes find the member in `ETCDCTL_ENDPOINTS`.

        A client keeps explicit endpoints that it gets within the block, if all are on loopback and
        none was in `ETCDCTL_ENDPOINTS` before. So a test can have its own proxy or cluster.
        """
        before = os.environ.get(_ENDPOINTS)
        redirect = _redirect.Redirect(self._address, replaced=before or "")
        _redirect.active.append(redirect)
        os.environ[_ENDPOINTS] = self.endpoint
        try:
            yield
        finally:
            try:
                self._end_sessions(redirect)
            finally:
                _redirect.active.remove(redirect)
                if before is None:
                    os.environ.pop(_ENDPOINTS, None)
                else:
                    os.environ[_ENDPOINTS] = before

    def take_away(self, name: str) -> None:
        """Takes a lock from its holders, as an operator can. Raises `Refused` if it has none."""
        self._command(f"take {to_name('name', name).hex()}")

    def interrupt(self) -> None:
        """Closes all connections, and each new one until `resume()`. Leases continue to expire."""
        self._command("interrupt")

    def resume(self) -> None:
        """Ends an interruption."""
        self._command("resume")

    def close(self) -> None:
        """Closes the clients from `connect`, and ends the member."""
        with self._process:
            try:
                self._close_clients()
            finally:
                _redirect.members.discard(self._address)
                self._process.kill()

    def _close_clients(self) -> None:
        if self._clients and self._process.poll() is None:
            self.resume()
        while self._clients:
            _close(self._clients.pop())

    def _end_sessions(self, redirect: _redirect.Redirect) -> None:
        try:
            if self._process.poll() is None:
                self.resume()
            for client in self._clients:
                _close(client)
        finally:
            for engine in redirect.engines:
                engine.shut_down()
        for engine in redirect.engines:
            block(engine.finished.changes, engine.finished.is_settled, CLOSE_SECONDS)

    def _command(self, line: str) -> None:
        assert self._process.stdin
        with self._turn:
            self._process.stdin.write(f"{line}\n".encode())
            if (answer := self._read()) != "ok":
                raise Refused(answer or "the member has ended")

    def _read(self) -> str:
        assert self._process.stdout
        return self._process.stdout.readline().decode().strip()


def _close(client: Client) -> None:
    # The member may have ended, and all locks with it.
    with suppress(Unavailable):
        client.close(drain=0)
