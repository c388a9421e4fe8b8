"""A real, temporary member for the tests of your program.

    with holdfast_client.testing.Member() as member:
        hf = member.connect()

Under pytest, the fixture `holdfast_member` gives one to each test that names it.
"""

import os
import subprocess
import threading
from typing import Self, Unpack

from ._errors import Refused, Unavailable
from ._settings import Options, to_name
from ._threads import Client, connect

__all__ = ["Member"]


class Member:
    """A cluster of one, which has no files and ends with this process at the latest.

    It is the program in `HOLDFAST_BIN`, or else `holdfast` on the path. `endpoint` is its URL.
    """

    def __init__(self) -> None:
        command = [os.environ.get("HOLDFAST_BIN") or "holdfast", "test-member"]
        cure = "put Holdfast 0.4.0 or later on the path, or name it in HOLDFAST_BIN"
        pipe = subprocess.PIPE
        try:
            self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0)
        except OSError as error:
            raise Unavailable(f"cannot start {command[0]}: {error.strerror}; {cure}") from None
        self._clients: list[Client] = []
        self._turn = threading.Lock()
        self.endpoint = self._read()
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
                if self._clients and self._process.poll() is None:
                    self.resume()
                while self._clients:
                    self._clients.pop().close()
            finally:
                self._process.kill()

    def _command(self, line: str) -> None:
        assert self._process.stdin
        with self._turn:
            self._process.stdin.write(f"{line}\n".encode())
            if (answer := self._read()) != "ok":
                raise Refused(answer or "the member has ended")

    def _read(self) -> str:
        assert self._process.stdout
        return self._process.stdout.readline().decode().strip()
