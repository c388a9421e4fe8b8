"""The calls beside the session: their connection, time limits and retries.

They share a connection and a thread of their own, so that no large value or unread stream delays
a renewal. The session's thread opens that connection, because it has the route.
"""

import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import TypeVar

from . import _codec
from . import _errors as errors
from ._errors import HoldfastError
from ._http2 import Connection, Metadata, Stream
from ._login import Login
from ._loop import Loop, Routine, Task
from ._route import Route
from ._settings import Endpoint
from ._timing import with_jitter

M = TypeVar("M")

_FIRST_PAUSE_SECONDS = 0.01
_LONGEST_PAUSE_SECONDS = 0.5
#: Streams are retried throughout an outage, so short pauses would cause a reconnect storm.
_LONGEST_STREAM_PAUSE_SECONDS = 3.0
#: A member sends a heartbeat after 2 s.
_SILENCE_SECONDS = 5.0
#: Proxies and firewalls drop idle connections, which would leave the next write in doubt.
_IDLE_SECONDS = 30.0
#: A member without a leader then refuses the call, so that another one is tried.
NEEDS_LEADER = ("hasleader", "true")


class Calls:
    def __init__(self, route: Route, loop: Loop, login: Login) -> None:
        self.route, self.loop, self.login = route, loop, login
        #: The route's generation. This copy changes only while the loop's tasks wait.
        self.generation = 0
        #: The index of the endpoint for the next connection.
        self.endpoint = 0
        self.trouble = "no response yet"
        self._connection: Connection | None = None
        self._generation, self._asked_at = 0, 0.0
        #: The tasks whose writes were sent, and are not answered.
        self.writers: set[object] = set()
        self._connecting: Task[Connection] | None = None
        self._random = random.Random()

    async def unary(
        self,
        method: str,
        request: object,
        kind: type[M],
        *,
        writes: bool = False,
        fences: Callable[[], Metadata] = tuple,
    ) -> M:
        """Returns the answer within the client's timeout. `fences` is asked before each attempt.

        A write is not repeated after doubt, because its first attempt could still apply.
        """
        settings, in_doubt, task = self.route.settings, False, self.loop.current
        patience = inf if writes else settings.patience

        async def attempt(connection: Connection, metadata: Metadata) -> M:
            nonlocal in_doubt
            fenced = fences()
            with connection.open(method, metadata + fenced) as stream:
                in_doubt = stream.writes = writes
                self.writers.update([task] * writes)
                try:
                    answer = await stream.exchange(request, kind, patience)
                except errors.NotApplied:
                    in_doubt = False
                    raise
                except errors.Unavailable as error:
                    raise errors.OutcomeUnknown(str(error)) if writes else error from None
                finally:
                    self.writers.discard(task)
            _check_fenced(stream, connection, len(fenced))
            return answer

        try:
            late = errors.Silent()
            return await self.loop.within(settings.timeout, self._repeat(attempt), late)
        except errors.Unavailable as error:
            if error is late and self._connection:
                self._leave(self._connection)
            why = f"no response within {settings.timeout} s: " * (error is late) + self.trouble
            if in_doubt:
                raise errors.OutcomeUnknown(f"the write may or may not apply: {why}") from None
            raise errors.Unavailable(why) from None

    async def stream(
        self, method: str, request: object, receive: Callable[[_codec.Buffer], Awaitable[None]]
    ) -> None:
        """Passes the messages of one stream to `receive`, with the empty heartbeats.

        It returns if the request is out of date, or the stream should simply be opened again.
        """
        generation = self.generation

        async def attempt(connection: Connection, metadata: Metadata) -> None:
            with connection.open(method, (*metadata, ("holdfast-heartbeat", "true"))) as stream:
                stream.send(_codec.encode(request), is_last=True)
                while generation == self.generation:
                    await receive(await stream.next(_SILENCE_SECONDS))

        await self._attempt(attempt)

    async def for_ever(self, once: Callable[[], Routine[None]]) -> None:
        """Runs `once` again and again, until it raises an error that does not pass."""
        pause = 0.0
        while True:
            began = self.loop.time()
            with suppress(errors.Unavailable, errors.Passing):
                await once()
            if self.loop.time() >= began + _LONGEST_STREAM_PAUSE_SECONDS:
                pause = 0.0
            pause = await self._pause(pause, _LONGEST_STREAM_PAUSE_SECONDS)

    def abandon(self, failed: Connection) -> None:
        """Moves reads and streams away from the member that the session has given up."""
        if (own := self._connection) and own.address == failed.address:
            self._leave(own)
            for stream in own.streams.values():
                if not stream.writes:
                    stream.end(errors.Unavailable("the session has left this member"))

    async def _repeat(self, attempt: Callable[[Connection, Metadata], Routine[M]]) -> M:
        pause = 0.0
        while True:
            try:
                return await self._attempt(attempt)
            except errors.OutcomeUnknown:
                raise
            except errors.Unavailable:
                pause = await self._pause(pause, _LONGEST_PAUSE_SECONDS)

    async def _pause(self, last: float, longest: float) -> float:
        pause = min(max(2 * last, _FIRST_PAUSE_SECONDS), longest)
        await self.loop.sleep(with_jitter(pause, self._random.random()))
        return pause

    async def _attempt(self, attempt: Callable[[Connection, Metadata], Routine[M]]) -> M:
        connection, login, token = await self._connected(), self.login, None
        try:
            # A proxy that balances calls may give a stray member the first of each connection.
            with suppress(errors.OtherCluster):
                token = await login.metadata(connection)
                return await attempt(connection, (*token, NEEDS_LEADER))
            token = await login.metadata(connection)
            return await attempt(connection, (*token, NEEDS_LEADER))
        except errors.Unavailable as error:
            self.trouble = f"{connection.endpoint.address}: {error}"
            if not isinstance(error, errors.TokenRefused | errors.Overloaded | errors.Spent):
                self._leave(connection)
            raise login.explain(error, token) from None

    def _leave(self, connection: Connection) -> None:
        """Later calls go to the next member. Those that run are not disturbed."""
        if connection is self._connection:
            connection.retire()
            self.route.loop.post(partial(self.route.dialer.avoid, connection.address))
            self._connection, endpoints = None, self.route.endpoints()
            self.endpoint += endpoints[self.endpoint % len(endpoints)] == connection.endpoint

    async def _connected(self) -> Connection:
        # Callers may give up before a call's own limit, so the silence is measured here too.
        if (own := self._connection) and own.heard_at >= self._asked_at:
            self._asked_at = self.loop.time()
        elif own and self.loop.time() > self._asked_at + self.route.settings.patience:
            self._leave(own)
        if own := self._connection:
            is_fresh = self.loop.time() < own.heard_at + _IDLE_SECONDS and not own.is_retired
            is_listed = own.endpoint in self.route.settings.endpoints
            if is_fresh and is_listed and self._generation == self.generation:
                return own
            own.retire()
            self._connection = None
        if self._connecting is None or self._connecting.is_done():
            self._connecting = Task(self.loop, self._connect())
        task = self._connecting
        await self.loop.until(task.ended, task.is_done)
        return task.result()

    async def _connect(self) -> Connection:
        endpoints = self.route.endpoints()
        endpoint = endpoints[self.endpoint % len(endpoints)]
        try:
            opening = partial(_open, self.route, endpoint)
            own, generation = await self.loop.delegate(self.route.loop, opening)
        except HoldfastError as error:
            self.endpoint += 1
            self.trouble = f"{endpoint.address}: {error}"
            raise
        own.join_loop(self.loop)
        self._connection, self._generation = own, generation
        self.trouble = f"{endpoint.address}: no response yet"
        return own


async def _open(route: Route, endpoint: Endpoint) -> tuple[Connection, int]:
    """For the session's thread. Returns a connection without a loop, and its generation."""

    async def connect() -> tuple[Connection, int]:
        connection = await route.connect(endpoint, await route.resolve(endpoint))
        try:
            # A write to a member that hangs would be in doubt, and a login may follow.
            await route.verify(connection)
        except BaseException:
            connection.retire()
            raise
        route.close_unused()
        connection.leave_loop()
        return connection, route.generation

    late = errors.NotApplied("no response in time")
    return await route.loop.within(route.settings.patience, connect(), late)


def _check_fenced(stream: Stream, connection: Connection, fences: int) -> None:
    if fences and stream.metadata.get("holdfast-fence-checked") != str(fences):
        raise errors.Unsupported(
            f"{connection.endpoint.address} executed the call without checking its fence: "
            "connect to members of Holdfast, not through a gRPC proxy"
        )
