"""Opens connections, and only to members of the client's own cluster.

Each new connection first asks for the member's cluster, before any password is sent. A *census*
asks all addresses of all endpoints: at the start, and after one has answered as another cluster.
"""

import logging
from collections.abc import Callable
from contextlib import suppress

from . import _errors as errors
from . import _messages as pb
from ._dial import Address, Dialer
from ._errors import HoldfastError
from ._events import Events
from ._home import has_replaced, is_same
from ._http2 import Connection
from ._loop import Loop, Task
from ._settings import Endpoint, Settings
from ._waiting import Changes

#: After the first answer, the start waits for the others for this part of the timeout.
_STRAGGLERS = 1 / 50
#: It waits this much more while most are silent, because a stray endpoint may be the nearest.
_MAJORITY = 1 / 5
#: The least time between two censuses that a stray endpoint causes.
_CENSUS_PAUSE_SECONDS = 0.5


class Route:
    def __init__(
        self, loop: Loop, settings: Settings, events: Events, is_bound: Callable[[], bool]
    ) -> None:
        self.loop, self.settings = loop, settings
        self.dialer = Dialer(loop, settings)
        #: The client's cluster, and how often that has changed.
        self.home: str | None = None
        self.generation = 0
        self._events, self._is_bound = events, is_bound
        self._census: Task[None] | None = None
        #: Why endpoints have not answered at the start. The first connection skips them.
        self._absent: dict[Endpoint, HoldfastError] = {}
        self._strays: dict[Endpoint, str] = {}

    async def connect(self, endpoint: Endpoint) -> Connection:
        if self.home is None and (
            len(self.settings.endpoints) > 1 or len(await self.dialer.addresses(endpoint)) > 1
        ):
            if self._census is None or self._census.is_done():
                self._census = Task(self.loop, self._find_home())
            census = self._census
            await self.loop.until(census.ended, census.is_done)
            census.result()
            if self.home is None:
                raise self._absent.get(endpoint) or errors.NotApplied("no answer in time")
        if error := self._absent.pop(endpoint, None):
            raise error
        try:
            connection = await self.identify(endpoint, await self.dialer.addresses(endpoint))
        except errors.Unsupported as error:
            if self.home is None:
                raise
            self._note_stray(endpoint, "etcd")
            raise errors.NotApplied(str(error)) from None
        name = connection.cluster
        if self.home is None or is_same(name, self.home):
            self.home = max(self.home or "", name, key=len)
            self._absent.clear()
            return connection
        connection.retire()
        self.dialer.avoid(connection.address)
        self._note_stray(endpoint, name)
        if (self._census is None or self._census.is_done()) and not self._is_bound():
            self._census = Task(self.loop, self._follow(self.home, name))
        raise errors.NotApplied(f"it belongs to the cluster {name}, not to {self.home}")

    async def identify(self, endpoint: Endpoint, addresses: list[Address]) -> Connection:
        """Returns a connection whose `cluster` is set. Raises `Unsupported` for etcd."""
        connection = Connection(self.loop, endpoint, *await self.dialer.dial(endpoint, addresses))
        try:
            with suppress(errors.InvalidArgument):
                await connection.call("/holdfast.v1.Locks/Get", pb.Empty(), pb.Empty)
            # Before release 0.4.0, only this call has the id and needs no login.
            answer = await connection.call(pb.TXN, pb.Empty(), pb.TxnResponse)
            connection.cluster = f"{(answer.header or pb.Header()).cluster_id % 2**64:x}"
        except errors.OtherCluster as other:
            connection.cluster = other.cluster
        except BaseException:
            connection.retire()
            self.dialer.avoid(connection.address)
            raise
        return connection

    async def _find_home(self) -> None:
        census, began = _Census(self, self.settings.timeout), self.loop.time()
        await self.loop.until(census.changes, lambda: census.named() or census.is_complete())
        patience = max(self.loop.time() - began, self.settings.timeout * _STRAGGLERS)
        limit = self.settings.timeout * _MAJORITY
        await self.loop.until(census.changes, census.has_half, limit)
        await self.loop.until(census.changes, census.is_complete, patience)
        named = census.named()
        home = max((name for _, name in named), key=len, default=None)
        if home and not all(is_same(name, home) for _, name in named):
            found = "; ".join(f"{endpoint.address} is in {name}" for endpoint, name in named)
            raise errors.InvalidArgument(f"the endpoints belong to different clusters: {found}")
        etcd = [at for at, why in census.failures.items() if isinstance(why, errors.Unsupported)]
        self.home, self._absent = home, {}
        for endpoint, answers in census.answers.items():
            why = census.failures.get(endpoint) or errors.NotApplied("no answer in time")
            if endpoint in etcd and (home or len(etcd) < len(census.answers)):
                self._note_stray(endpoint, "etcd")
                why = errors.NotApplied(str(why))
            if not any(answers.values()):
                self._absent[endpoint] = why
            for address in (address for address, name in answers.items() if not name):
                self.dialer.avoid(address)

    async def _follow(self, old: str, new: str) -> None:
        census = _Census(self, self.settings.patience)
        await self.loop.until(census.changes, census.is_complete)
        if has_replaced(new, old, census.answers.values()) and not self._is_bound():
            self.home, self.generation = new, self.generation + 1
            self._strays.clear()
            text = f"the cluster {new} has replaced {old}, and this client follows it"
            self._events.emit(logging.WARNING, "cluster_changed", text)
        await self.loop.sleep(_CENSUS_PAUSE_SECONDS)

    def _note_stray(self, endpoint: Endpoint, name: str) -> None:
        if self._strays.get(endpoint) != name:
            self._strays[endpoint] = name
            text = f"{endpoint.address} belongs to another cluster ({name}), and is not used"
            self._events.emit(logging.WARNING, "stray_endpoint", text, endpoint=endpoint.address)


class _Census:
    """Asks every address for its cluster. Each has `patience` seconds."""

    def __init__(self, route: Route, patience: float) -> None:
        self._route, self._patience = route, patience
        self.answers: dict[Endpoint, dict[Address, str | None]] = {
            endpoint: {} for endpoint in route.settings.endpoints
        }
        self.failures: dict[Endpoint, HoldfastError] = {}
        self.changes = Changes()
        self._open = 0
        for endpoint in self.answers:
            self._start(endpoint, None)

    def is_complete(self) -> bool:
        return not self._open

    def has_half(self) -> bool:
        return 2 * self._open <= sum(len(some) or 1 for some in self.answers.values())

    def named(self) -> list[tuple[Endpoint, str]]:
        return [(at, name) for at, some in self.answers.items() for name in some.values() if name]

    def _start(self, endpoint: Endpoint, address: Address | None) -> None:
        async def run() -> None:
            try:
                late = errors.NotApplied("no answer in time")
                await self._route.loop.within(self._patience, self._ask(endpoint, address), late)
            except HoldfastError as error:
                self.failures[endpoint] = error
            finally:
                self._open -= 1
                self.changes.notify()

        self._open += 1
        Task(self._route.loop, run())

    async def _ask(self, endpoint: Endpoint, address: Address | None) -> None:
        if address is None:
            self.answers[endpoint] = dict.fromkeys(await self._route.dialer.addresses(endpoint))
            for found in self.answers[endpoint]:
                self._start(endpoint, found)
            return
        connection = await self._route.identify(endpoint, [address])
        connection.retire()
        self.answers[endpoint][address] = connection.cluster
