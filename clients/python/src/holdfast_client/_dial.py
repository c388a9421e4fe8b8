"""From an endpoint to a connected socket: its addresses in turn, and TLS."""

import errno
import os
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, TypeVar

from . import _clock
from ._errors import NotApplied
from ._loop import Loop, Task
from ._settings import Endpoint, Settings
from ._silence import Avoidance
from ._trust import check_member
from ._waiting import Changes, native

T = TypeVar("T")
#: The family and the address of a socket.
Address = tuple[socket.AddressFamily, tuple[Any, ...]]

#: If DNS or the files for TLS take longer, their previous answer is used.
_REFRESH_SECONDS = 0.25
#: The hedging delay between the addresses of one name.
_STAGGER_SECONDS = 0.25
#: A host accepts a connection at once, even if its member is overloaded. After a partition, the
#: kernel's own retries would be up to a minute apart.
_ACCEPT_SECONDS = 2.0
_MOST_REMEMBERED_ADDRESSES = 1024
#: The attempts of one round are at most so far apart.
_ROUND_SECONDS = 10.0
#: OpenSSL's codes for a certificate whose issuer is not trusted.
_UNKNOWN_AUTHORITY = (18, 19, 20, 21)


class Dialer:
    def __init__(self, loop: Loop, settings: Settings) -> None:
        self._loop, self._settings = loop, settings
        self._known: dict[Hashable, Any] = {}
        self._refreshes: dict[Hashable, Task[None]] = {}
        self._failed_at: dict[Address, float] = {}
        self._avoidance = Avoidance()
        self._salt = os.urandom(8).hex()

    def in_order(self, listed: Iterable[T]) -> list[T]:
        """Returns endpoints or addresses in this client's order, which is the same each time."""
        if self._settings.listed_order:
            return list(listed)
        return sorted(listed, key=lambda it: hash(f"{self._salt}{it}"))

    def count_addresses(self, endpoint: Endpoint) -> int:
        """Only one family counts, because a member may have an address in each."""
        if len(entries := self._known.get(endpoint, ())) <= 1:
            return 1
        families = Counter(entry[0] for entry in set(entries))
        return max(families.values())

    def avoid(self, address: Address) -> None:
        """Makes this address the last of its name."""
        self._failed_at[address] = self._loop.time()
        if len(self._failed_at) > _MOST_REMEMBERED_ADDRESSES:
            del self._failed_at[next(iter(self._failed_at))]

    def note_stall(self, address: Address) -> None:
        self._avoidance.note_stall(_clock.now(), address)

    def has_stalled(self, address: Address) -> bool:
        """Whether it is still avoided for a stall. Any thread may call this."""
        return self._avoidance.covers(_clock.now(), address)

    async def addresses(self, endpoint: Endpoint) -> list[Address]:
        """Returns the addresses of an endpoint, from the one that has not failed for longest."""
        if literal := _literal(endpoint):
            return literal
        look_up = partial(native("socket", "getaddrinfo"), endpoint.host, endpoint.port)
        await self._refreshed(endpoint, partial(look_up, type=socket.SOCK_STREAM))
        in_turn = sorted(self.found(endpoint), key=lambda it: self._failed_at.get(it, -inf))
        # An address that has stalled has its turn only after all others have just been tried.
        recently = self._loop.time() - _ROUND_SECONDS
        untried = (it for it in in_turn if self._failed_at.get(it, -inf) < recently)
        if not all(map(self.has_stalled, untried)):
            in_turn.sort(key=self.has_stalled)
        return in_turn

    def known(self, endpoint: Endpoint) -> list[Address]:
        """Returns its addresses without a lookup."""
        return _literal(endpoint) or self.found(endpoint)

    def first_address(
        self, endpoint: Endpoint, family: socket.AddressFamily | None
    ) -> Address | None:
        """Returns the first that is known in this family, or else in the other."""
        return min(self.known(endpoint), key=lambda address: address[0] != family, default=None)

    def found(self, endpoint: Endpoint) -> list[Address]:
        """Returns the addresses from its latest lookup, in this client's order."""
        entries = self._known.get(endpoint, ())
        return self.in_order(dict.fromkeys((entry[0], entry[4]) for entry in entries))

    async def _refreshed(self, key: Hashable, read: Callable[[], T]) -> T:
        async def refresh() -> None:
            self._known[key] = await self._loop.elsewhere(read)

        if (task := self._refreshes.get(key)) is None or task.is_done():
            task = self._refreshes[key] = Task(self._loop, refresh())
        timeout = _REFRESH_SECONDS if key in self._known else inf
        await self._loop.until(task.ended, task.is_done, timeout)
        if key not in self._known:
            try:
                task.result()
            except OSError as error:
                raise NotApplied(str(error)) from None
        known: T = self._known[key]
        return known

    async def dial(
        self, endpoint: Endpoint, addresses: list[Address]
    ) -> tuple[socket.socket, Address]:
        """Returns a socket of the loop that is connected to one of the addresses."""
        tls = await self._refreshed("tls", self._settings.tls_context) if endpoint.tls else None
        opened: dict[socket.socket, Address] = {}
        try:
            chosen = await self._race(addresses, opened)
            if tls:
                self._forget(chosen)
                address = opened.pop(chosen)
                with chosen:
                    chosen = tls.wrap_socket(
                        chosen, server_hostname=endpoint.host, do_handshake_on_connect=False
                    )
                opened[chosen] = address
                await self._handshake(chosen)
                if self._settings.verifies:
                    check_member(chosen, endpoint.host)
            self._loop.writing.discard(chosen)
            return chosen, opened.pop(chosen)
        except (OSError, ValueError) as error:
            if getattr(error, "verify_code", None) in _UNKNOWN_AUTHORITY:
                cure = "pass the members' CA as cacert, or set ETCDCTL_CACERT"
                raise NotApplied(f"{error}: {cure}") from None
            raise NotApplied(str(error)) from None
        finally:
            self._discard(opened, *opened)

    async def _race(
        self, addresses: list[Address], opened: dict[socket.socket, Address]
    ) -> socket.socket:
        untried, changes, code = addresses[::-1], Changes(), errno.EHOSTUNREACH
        ready: dict[socket.socket, None] = {}

        def note(one: socket.socket) -> None:
            ready[one] = None
            changes.notify()

        while untried or opened:
            if untried:
                family, target = address = untried.pop()
                try:
                    one: socket.socket = native("socket", "socket")(family, socket.SOCK_STREAM)
                except OSError as error:
                    code = error.errno or code
                    continue
                opened[one], self._loop.sockets[one] = address, partial(note, one)
                one.setblocking(False)
                one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if (code := one.connect_ex(target)) not in (
                    0,
                    errno.EINPROGRESS,
                    errno.EWOULDBLOCK,
                ):
                    self._discard(opened, one)
                    continue
                self._loop.writing.add(one)
            limit = _STAGGER_SECONDS if untried else _ACCEPT_SECONDS
            await self._loop.until(changes, ready.__len__, limit)
            if not ready and not untried:
                raise TimeoutError("no response in time")
            while ready:
                one, _ = ready.popitem()
                if not (code := one.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                    self._discard(opened, *(opened.keys() - {one}))
                    return one
                self._discard(opened, one)
        raise OSError(os.strerror(code))

    async def _handshake(self, secure: ssl.SSLSocket) -> None:
        def is_complete() -> bool:
            self._loop.writing.discard(secure)
            try:
                secure.do_handshake()
                return True
            except ssl.SSLWantWriteError:
                self._loop.writing.add(secure)
            except ssl.SSLWantReadError:
                pass
            return False

        changes = Changes()
        secure.setblocking(False)
        self._loop.sockets[secure] = changes.notify
        await self._loop.until(changes, is_complete)

    def _discard(self, opened: dict[socket.socket, Address], *failed: socket.socket) -> None:
        for one in failed:
            self.avoid(opened.pop(one))
            self._forget(one)
            one.close()

    def _forget(self, one: socket.socket) -> None:
        self._loop.sockets.pop(one, None)
        self._loop.writing.discard(one)


def _literal(endpoint: Endpoint) -> list[Address]:
    """Returns its address, unless it has a name."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError):
            socket.inet_pton(family, endpoint.host)
            return [(family, (endpoint.host, endpoint.port))]
    return []
