"""Opens connections, and only to members of the client's own cluster.

Each call names the cluster. Before an Open or a password, a connection is also *verified*: it asks
for the member's cluster. A *census* asks all addresses of all endpoints: at the start, and in each
round of an *inquiry*, which decides whether another cluster has replaced the client's own.
docs/reference/session-specification.md has the rules.

It runs on the session's thread.
"""

import logging
from collections.abc import Callable
from contextlib import suppress

from . import _errors as errors
from . import _messages as pb
from ._dial import Address, Dialer
from ._errors import HoldfastError
from ._events import Events
from ._home import has_majority
from ._http2 import QUESTION, Connection
from ._loop import Loop, Task
from ._preference import LOOKUP_SECONDS, LookupPace
from ._search import FEWEST_MEMBERS
from ._settings import Endpoint, Settings
from ._waiting import Changes

#: After the first answer, the start waits for the others for this part of the timeout.
_STRAGGLERS = 1 / 50
#: It waits this much more while most are silent, because a stray endpoint may be the nearest.
_MAJORITY = 1 / 5
#: A sole address may be a proxy. The start asks it so often, and needs most of the answers.
_SOLE_QUESTIONS = 5
#: The connections of the first census or of a check wait so long for an attempt, or until the
#: session is attached or a call has its connection.
_UNUSED_SECONDS = 5.0
#: A balancer is unlikely to choose one stray member so often in a row. The rounds also outlast an
#: election, during which a proxy's health check may leave only the stray member.
_INQUIRY_ROUNDS = 16
_ROUND_PAUSE_SECONDS = 0.5
#: An inquiry connects to every address, so not every retry of a call may start one.
_PAUSE_AFTER_FAILURE_SECONDS = 1.5


class Route:
    def __init__(
        self, loop: Loop, settings: Settings, events: Events, on_replaced: Callable[[], None]
    ) -> None:
        self.loop, self.settings = loop, settings
        self.dialer = Dialer(loop, settings)
        #: The client's cluster, and how often that has changed.
        self.home: str | None = None
        self.generation = 0
        self._events, self._on_replaced = events, on_replaced
        self._is_attached = False
        self._inquiry: Task[None] | None = None
        #: During an inquiry, the addresses that have reached the client's own cluster.
        self._at_home: set[Address] = set()
        #: Whether the next foreign answer starts no inquiry. If each did, a balancer could give the
        #: true member to every inquiry, and the foreign one to every attempt.
        self._skips_inquiry = False
        self._census: Task[None] | None = None
        #: Why endpoints have not answered at the start. The first connection skips them.
        self._absent: dict[Endpoint, HoldfastError] = {}
        self._strays: dict[Endpoint, str] = {}
        #: The connections of the first census, or the winner of a check, until one is taken.
        self._unused: list[Connection] = []

    def endpoints(self) -> list[Endpoint]:
        """Returns them in this client's order. Any thread may call this."""
        return self.dialer.in_order(self.settings.endpoints)

    def addresses(self) -> dict[Endpoint, int]:
        """Returns how many each endpoint has, in this client's order."""
        return {endpoint: self.dialer.count_addresses(endpoint) for endpoint in self.endpoints()}

    def count_addresses(self) -> int:
        return sum(self.addresses().values())

    def may_be_proxied(self) -> bool:
        """Any thread may call this."""
        return sum(map(self.dialer.count_addresses, set(self.settings.endpoints))) < FEWEST_MEMBERS

    def has_stalled(self, endpoint: Endpoint) -> bool:
        """Whether all its addresses are avoided for a stall. Any thread may call this."""
        known = self.dialer.known(endpoint)
        return bool(known) and all(map(self.dialer.has_stalled, known))

    async def follow_name(self) -> None:
        """Looks the first endpoint up regularly, once that has had several addresses."""
        had_several, pace = False, LookupPace()
        while not self.settings.listed_order:
            await self.loop.sleep(LOOKUP_SECONDS)
            first = self.endpoints()[0]
            had_several = had_several or self.dialer.count_addresses(first) > 1
            if had_several and pace.is_due(set(self.dialer.found(first))):
                # An attempt that needs the name reports its failure.
                with suppress(HoldfastError):
                    await self.dialer.addresses(first)

    def is_home(self, connection: Connection) -> bool:
        return connection.cluster == self.home

    def note_attached(self, is_attached: bool) -> None:
        """An attached session proves that its cluster still serves."""
        self._is_attached = is_attached
        if is_attached:
            self._skips_inquiry = False
            self.close_unused()
        if is_attached and self._inquiry:
            self._inquiry.cancel()

    async def find_home(self) -> None:
        """Waits for the census of the start, unless the client's cluster is known."""
        if self.home is None:
            if self._census is None or self._census.is_done():
                self._census = Task(self.loop, self._take_census())
            census = self._census
            await self.loop.until(census.ended, census.is_done)
            census.result()

    async def resolve(self, endpoint: Endpoint) -> list[Address]:
        """Returns its addresses in turn, after `find_home`."""
        if self.home is None:
            raise self._absent.get(endpoint) or errors.NotApplied("no response in time")
        if error := self._absent.pop(endpoint, None):
            raise error
        return await self.dialer.addresses(endpoint)

    async def connect(self, endpoint: Endpoint, addresses: list[Address]) -> Connection:
        """Either `verify` it, or pass its first answer to `note_home` or `note_foreign`."""
        # Now, because the next attempt may start before this one has ended.
        self.dialer.avoid(addresses[0])
        unused = self._take_unused((endpoint, addresses[0]))
        connection = unused or await self.dial(endpoint, addresses)
        self.dialer.avoid(connection.address)
        return connection

    async def verify(self, connection: Connection) -> None:
        """Raises unless a member of the client's cluster has answered on it, now or earlier."""
        try:
            name = connection.cluster if connection.is_verified else await _ask(connection)
        except errors.Unsupported as error:
            self._note_stray(connection.endpoint, "etcd")
            raise errors.NotApplied(str(error)) from None
        except (errors.Unauthenticated, errors.PermissionDenied, errors.Refused) as error:
            # No member refuses the question, and the refusal of a proxy may pass.
            raise errors.NotApplied(str(error)) from None
        if name != self.home:
            connection.retire()
            self.note_foreign(connection, name)
            raise errors.NotApplied(f"it belongs to the cluster {name}, not to {self.home}")
        connection.cluster, connection.is_verified = name, True
        self.note_home(connection)

    def note_home(self, connection: Connection) -> None:
        """Records an answer to a call that has named the cluster."""
        if self.is_home(connection):
            self._absent.clear()
            if self._is_inquiring():
                self._at_home.add(connection.address)

    def note_foreign(self, connection: Connection, name: str) -> None:
        """Records that a member of the cluster `name` has answered on it."""
        if name == self.home:
            # The client has followed that cluster since it made the call.
            return
        self._note_stray(connection.endpoint, name)
        if self._is_attached or self._is_inquiring():
            return
        if not self._skips_inquiry:
            self._at_home.clear()
            self._inquiry = Task(self.loop, self._inquire(name))
        self._skips_inquiry = False

    def keep_unused(self, connection: Connection) -> None:
        """Keeps a verified connection for `connect`. Call `close_unused_later` afterwards."""
        self._unused.append(connection)

    def _keep_from_census(self, connection: Connection) -> None:
        if self._census and not self._census.is_done():
            self.keep_unused(connection)
        else:
            connection.retire()

    def _take_unused(self, wanted: tuple[Endpoint, Address]) -> Connection | None:
        usable = (it for it in reversed(self._unused) if not it.is_retired)
        taken = next((it for it in usable if (it.endpoint, it.address) == wanted), None)
        if taken:
            self._unused.remove(taken)
        return taken

    def close_unused(self) -> None:
        """Closes the kept connections that no attempt has taken."""
        while self._unused:
            self._unused.pop().retire()

    def close_unused_later(self) -> None:
        async def close() -> None:
            await self.loop.sleep(_UNUSED_SECONDS)
            self.close_unused()

        Task(self.loop, close())

    async def dial(self, endpoint: Endpoint, addresses: list[Address]) -> Connection:
        connection = Connection(self.loop, endpoint, *await self.dialer.dial(endpoint, addresses))
        connection.cluster = self.home or connection.cluster
        return connection

    async def identify(self, endpoint: Endpoint, address: Address) -> Connection:
        """Returns a connection whose `cluster` is its member's. Raises `Unsupported` for etcd."""
        connection = await self.dial(endpoint, [address])
        try:
            connection.cluster, connection.is_verified = await _ask(connection), True
        except BaseException:
            connection.retire()
            self.dialer.avoid(address)
            raise
        if self._is_inquiring() and self.is_home(connection):
            self._at_home.add(address)
        return connection

    async def _take_census(self) -> None:
        # The answers of a census that has failed do not count.
        self.close_unused()
        census = _Census(self, self.settings.timeout, self._keep_from_census, _SOLE_QUESTIONS)
        began = self.loop.time()
        await self.loop.until(census.changes, lambda: census.named or census.is_complete())
        patience = max(self.loop.time() - began, self.settings.timeout * _STRAGGLERS)
        await self.loop.until(
            census.changes,
            lambda: census.has_enough() or census.is_complete(),
            self.settings.patience,
        )
        limit = self.settings.timeout * _MAJORITY
        await self.loop.until(census.changes, census.has_half, limit)
        await self.loop.until(census.changes, census.is_complete, patience)
        self.close_unused_later()
        named = dict.fromkeys(census.named)
        home = next((name for _, name in named), None)
        if any(name != home for _, name in named):
            found = "; ".join(f"{endpoint.address} is in {name}" for endpoint, name in named)
            raise errors.InvalidArgument(f"the endpoints belong to different clusters: {found}")
        if not census.has_enough():
            home = None
        etcd = [at for at, why in census.failures.items() if isinstance(why, errors.Unsupported)]
        self.home, self._absent = home, {}
        for endpoint, answers in census.answers.items():
            why = census.failures.get(endpoint) or errors.NotApplied("no response in time")
            if endpoint in etcd and (home or len(etcd) < len(census.answers)):
                self._note_stray(endpoint, "etcd")
                why = errors.NotApplied(str(why))
            if not home or not any(answers.values()):
                self._absent[endpoint] = why
            for address in (address for address, name in answers.items() if not name):
                self.dialer.avoid(address)

    def _is_inquiring(self) -> bool:
        return self._inquiry is not None and not self._inquiry.is_done()

    async def _inquire(self, other: str) -> None:
        for _ in range(_INQUIRY_ROUNDS):
            if not await self._run_round(other):
                self._skips_inquiry = True
                await self.loop.sleep(_PAUSE_AFTER_FAILURE_SECONDS)
                return
            await self.loop.sleep(_ROUND_PAUSE_SECONDS)
        if not self._at_home:
            text = f"the cluster {other} has replaced {self.home}, and this client follows it"
            self._events.emit(logging.WARNING, "cluster_changed", text)
            self.home, self.generation = other, self.generation + 1
            self._strays.clear()
        self._on_replaced()

    async def _run_round(self, other: str) -> bool:
        census = _Census(self, self.settings.patience, Connection.retire)

        def has_passed() -> bool:
            return has_majority(other, census.answers.values(), self._at_home)

        await self.loop.until(census.changes, lambda: has_passed() or census.is_complete())
        return has_passed()

    def _note_stray(self, endpoint: Endpoint, name: str) -> None:
        if self._strays.get(endpoint) != name:
            self._strays[endpoint] = name
            text = f"{endpoint.address} belongs to another cluster ({name}), and is not used"
            self._events.emit(logging.WARNING, "stray_endpoint", text, endpoint=endpoint.address)


async def _ask(connection: Connection) -> str:
    """Returns the name of the member's cluster. The connection must have no other calls."""
    named, connection.cluster = connection.cluster, QUESTION
    try:
        with suppress(errors.InvalidArgument):
            await connection.call("/holdfast.v1.Locks/Get", pb.Empty(), pb.Empty)
        raise errors.Unsupported(
            "the endpoint names no cluster: it is not Holdfast, or a proxy removes metadata"
        )
    except errors.OtherCluster as other:
        return other.cluster
    finally:
        connection.cluster = named


class _Census:
    """Asks every address for its cluster, and a sole one `sole` times, within `patience`."""

    def __init__(
        self, route: Route, patience: float, dispose: Callable[[Connection], None], sole: int = 1
    ) -> None:
        self._route, self._patience, self._sole = route, patience, sole
        #: Gets each connection that has answered.
        self._dispose = dispose
        #: How often each address is asked.
        self._times = 1
        self.named: list[tuple[Endpoint, str]] = []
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
        return 2 * self._open <= self._times * sum(len(some) or 1 for some in self.answers.values())

    def has_enough(self) -> bool:
        """Whether any address has named its cluster, or a sole one on most of its connections."""
        return 2 * len(self.named) > self._times

    def _start(self, endpoint: Endpoint, address: Address | None) -> None:
        async def run() -> None:
            try:
                late = errors.NotApplied("no response in time")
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
            if len(self.answers) == len(self.answers[endpoint]) == 1:
                self._times = self._sole
            for found in list(self.answers[endpoint]) * self._times:
                self._start(endpoint, found)
            return
        connection = await self._route.identify(endpoint, address)
        self._dispose(connection)
        self.answers[endpoint][address] = connection.cluster
        self.named.append((endpoint, connection.cluster))
