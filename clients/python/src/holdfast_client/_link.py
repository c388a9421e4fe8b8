"""The connection of the calls beside the session: where it leads, and when it is replaced.

The session's thread opens it, because it has the route. All else runs on the thread of the calls.
"""

from collections.abc import Callable
from functools import partial
from math import inf

from . import _errors as errors
from ._checks import Checks, Stall, Target
from ._dial import Address
from ._errors import HoldfastError
from ._http2 import Connection
from ._loop import Loop, Task
from ._route import Route
from ._settings import Endpoint
from ._silence import PATIENCE_SECONDS, Silence

#: Proxies and firewalls drop idle connections, which would delay the next call.
_IDLE_SECONDS = 30.0


class Link:
    """One connection. A call waits for its response inside a `with` block of this object.

    Callers may give up before a check is due, so the silence outlasts them.
    """

    def __init__(
        self,
        connection: Connection,
        generation: int,
        checks: Checks,
        on_stall: Callable[["Link", Stall], None],
    ) -> None:
        self.connection, self.generation = connection, generation
        self._checks, self._on_stall, self._loop = checks, on_stall, connection.loop
        self._silence = Silence()
        self._waiting, self._called_at = 0, -inf
        self._monitor: Task[None] | None = None

    def __enter__(self) -> None:
        if self._is_idle():
            self._silence.note_idle()
        self._waiting, self._called_at = self._waiting + 1, self._loop.time()
        self._silence.note_call(self._called_at)
        if self._monitor is None or self._monitor.is_done():
            self._monitor = Task(self._loop, self._check_when_silent())

    def __exit__(self, *exception: object) -> None:
        self._waiting -= 1
        if self.connection.is_retired:
            self.retire()

    def retire(self) -> None:
        """It takes no more calls. Those that run are not disturbed."""
        self.connection.retire()
        if self._monitor and not self._waiting:
            self._monitor.cancel()

    def abandon(self) -> None:
        """Ends the calls that can be repeated elsewhere."""
        self.retire()
        for stream in self.connection.streams.values():
            if stream.is_repeatable:
                stream.end(errors.Unavailable("the member has stalled"))

    def _is_idle(self) -> bool:
        return not self._waiting and self.connection.answered_at >= self._called_at

    async def _check(self) -> Stall | None:
        own, loop, began = self.connection, self._loop, self._loop.time()

        async def probe() -> None:
            await self._checks.probe_own(loop, own, own.unanswered_bytes())

        return await self._checks.run(loop, own.address, probe, lambda: own.served_at > began)

    async def _check_when_silent(self) -> None:
        connection, loop, silence = self.connection, self._loop, self._silence
        while not self._is_idle() and silence.check_at() < inf:
            silence.note_response(connection.answered_at)
            if (left := silence.check_at() - loop.time()) > 0:
                # A new call has less patience than the old ones.
                await loop.sleep(min(left, PATIENCE_SECONDS))
            elif stall := await self._check():
                self._on_stall(self, stall)
                self.abandon()
                return
            elif self._waiting:
                silence.note_checked(loop.time(), may_be_proxied=self._checks.may_be_proxied())
            else:
                self._called_at = -inf


class Links:
    """Provides the present link."""

    def __init__(self, route: Route, loop: Loop, checks: Checks) -> None:
        self._route, self._loop, self._checks = route, loop, checks
        #: The route's generation. This copy changes only while the loop's tasks wait.
        self.generation = 0
        #: The first choice for the next connection. The session's thread may set it.
        self.preferred: Endpoint | None = None
        #: Receives each stall that the calls have found.
        self.on_stall: Callable[[Stall], None] = lambda _: None
        self.trouble = "no response yet"
        self._present: Link | None = None
        self._connecting: Task[Link] | None = None
        self._winner: Target | None = None
        #: The endpoints that have failed in this round.
        self._failed: set[Endpoint] = set()

    async def present(self) -> Link:
        if link := self._present:
            own = link.connection
            is_fresh = self._loop.time() < own.heard_at + _IDLE_SECONDS and not own.is_retired
            is_listed = own.endpoint in self._route.settings.endpoints
            if is_fresh and is_listed and link.generation == self.generation:
                return link
            link.retire()
            self._present = None
        if self._connecting is None or self._connecting.is_done():
            self._connecting = Task(self._loop, self._connect())
        task = self._connecting
        await self._loop.until(task.ended, task.is_done)
        return task.result()

    def note_success(self) -> None:
        self._failed.clear()

    def leave(self, link: Link | None = None) -> None:
        """If this is the present link, which is the default, later calls go to the next member."""
        if self._present and link in (None, self._present):
            link, self._present = self._present, None
            link.retire()
            self._failed.add(link.connection.endpoint)
            self._route.loop.post(partial(self._route.dialer.avoid, link.connection.address))

    def follow(self, stall: Stall) -> None:
        """Moves to the winner of a check, if the present link has the stalled address."""
        if (link := self._present) and link.connection.address == stall.address:
            self._winner = stall.winner
            self.leave()
            link.abandon()

    def _note_stall(self, link: Link, stall: Stall) -> None:
        if link is self._present:
            self.follow(stall)
        self.on_stall(stall)

    def _next_endpoint(self) -> Endpoint:
        endpoints, has_stalled = self._route.endpoints(), self._route.has_stalled
        if self._failed.issuperset(endpoints):
            self._failed.clear()
        turn = next((at for at, it in enumerate(endpoints) if it == self.preferred), 0)
        in_turn = endpoints[turn:] + endpoints[:turn]
        return min(in_turn, key=lambda it: (it in self._failed, has_stalled(it)))

    async def _connect(self) -> Link:
        winner, self._winner = self._winner, None
        if winner and winner.endpoint not in self._route.settings.endpoints:
            winner = None
        endpoint = winner.endpoint if winner else self._next_endpoint()
        try:
            opening = partial(self._open, endpoint, winner.address if winner else None)
            own, generation = await self._loop.delegate(self._route.loop, opening)
        except HoldfastError as error:
            self._failed.add(endpoint)
            self.trouble = f"{endpoint.address}: {error}"
            raise
        own.join_loop(self._loop)
        self.preferred, self.trouble = own.endpoint, f"{own.endpoint.address}: no response yet"
        self._present = Link(own, generation, self._checks, self._note_stall)
        return self._present

    # For the session's thread.

    async def _open(self, endpoint: Endpoint, address: Address | None) -> tuple[Connection, int]:
        """Returns a connection without a loop, and its generation."""
        route, late = self._route, errors.NotApplied("no response in time")
        opening = self._open_or_pass(endpoint, address)
        connection = await route.loop.within(route.settings.timeout, opening, late)
        route.close_unused()
        connection.leave_loop()
        return connection, route.generation

    async def _open_or_pass(self, endpoint: Endpoint, address: Address | None) -> Connection:
        """Checks a member that is slow to connect. The end of the opening is its own probe."""
        route, loop = self._route, self._route.loop
        await route.find_home()
        addresses: list[Address] = []

        async def connect(endpoint: Endpoint, address: Address | None) -> Connection:
            addresses[:] = [address] if address else await route.resolve(endpoint)
            connection = await route.connect(endpoint, addresses)
            try:
                # A login may follow.
                await route.verify(connection)
            except BaseException:
                connection.retire()
                raise
            return connection

        async def await_opening() -> None:
            await loop.until(opening.ended, opening.is_done)

        opening = Task(loop, connect(endpoint, address))
        try:
            if not await loop.until(opening.ended, opening.is_done, PATIENCE_SECONDS):
                stall = await self._checks.run(loop, next(iter(addresses), None), await_opening)
                if stall and not opening.is_done():
                    opening.cancel()
                    self.on_stall(stall)
                    return await connect(*stall.winner)
            await await_opening()
        except BaseException:
            opening.discard(Connection.retire)
            raise
        return opening.result()
