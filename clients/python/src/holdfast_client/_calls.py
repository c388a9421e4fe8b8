"""The calls beside the session: their time limits and retries.

They share a connection and a thread of their own, so that no large value or unread stream delays
a renewal. A call is repeated after an error or a stall. Only behind a proxy is slowness a reason.
"""

import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import TypeVar

from . import _codec
from . import _errors as errors
from ._checks import Checks
from ._http2 import NEEDS_LEADER, Connection, Metadata, Stream
from ._link import Link, Links
from ._login import Login
from ._loop import Loop, Routine
from ._route import Route
from ._silence import PROXIED_PATIENCE_SECONDS
from ._timing import with_jitter

M = TypeVar("M")
#: Returns the metadata that fences an attempt, or raises `StaleToken`.
Fences = Callable[[], Metadata]

_FIRST_PAUSE_SECONDS = 0.01
_LONGEST_PAUSE_SECONDS = 0.5
#: Streams are retried throughout an outage, so short pauses would cause a reconnect storm.
_LONGEST_STREAM_PAUSE_SECONDS = 3.0
#: A member sends a heartbeat after 2 s.
_SILENCE_SECONDS = 5.0
#: The errors that are no reason to try another member.
_HEALTHY = (errors.TokenRefused, errors.Overloaded, errors.Spent, errors.Renumbered)


class Calls:
    def __init__(self, route: Route, loop: Loop, login: Login, checks: Checks) -> None:
        self.route, self.loop, self.login, self.checks = route, loop, login, checks
        self.links = Links(route, loop, checks)
        #: How long the latest response to a single call has taken.
        self.took = 0.0
        self._random = random.Random()

    @property
    def generation(self) -> int:
        """How often another cluster has replaced the client's own."""
        return self.links.generation

    async def unary(
        self, method: str, request: object, kind: type[M], *, fences: Fences = tuple
    ) -> M:
        """Returns the answer within the client's timeout. The call must be safe to repeat."""
        patience = Patience(self)

        async def exchange(link: Link, metadata: Metadata) -> M:
            fenced = fences()
            with link, link.connection.open(method, metadata + fenced) as stream:
                answer = await patience.exchange(stream, request, kind)
            check_fenced(stream, link.connection, fenced)
            return answer

        return await self.persist(partial(self.attempt, exchange))

    async def stream(
        self, method: str, request: object, receive: Callable[[_codec.Buffer], Awaitable[None]]
    ) -> None:
        """Passes the messages of one stream to `receive`, with the empty heartbeats.

        It returns if the request is out of date, or the stream should simply be opened again.
        """
        generation = self.generation

        async def follow(link: Link, metadata: Metadata) -> None:
            with link.connection.open(method, (*metadata, ("holdfast-heartbeat", "true"))) as it:
                it.send(_codec.encode(request), is_last=True)
                with link:
                    message = await it.next(_SILENCE_SECONDS)
                while generation == self.generation:
                    await receive(message)
                    message = await it.next(_SILENCE_SECONDS)

        await self.attempt(follow)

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

    async def persist(self, once: Callable[[], Routine[M]]) -> M:
        """Repeats `once` through an outage, and raises `Unavailable` after the client's timeout."""
        timeout, late = self.route.settings.timeout, errors.Silent()
        try:
            return await self.loop.within(timeout, self._repeat(once), late)
        except errors.Unavailable as error:
            if error is late:
                self.links.leave()
            why = f"no response within {timeout} s: " * (error is late) + self.links.trouble
            raise errors.Unavailable(why) from None

    async def attempt(self, call: Callable[[Link, Metadata], Routine[M]]) -> M:
        """Makes a call at the present member, with a token. After an outage, it leaves that."""
        link, login, token = await self.links.present(), self.login, None

        async def log_in_and_call() -> M:
            nonlocal token
            if (token := login.token) is None:
                with link:
                    # The login continues, and its token serves the next attempt too.
                    limit, late = Patience(self).seconds(), errors.Silent("no response in time")
                    token = await self.loop.within(limit, login.metadata(link.connection), late)
            answer = await call(link, (*token, NEEDS_LEADER))
            self.links.note_success()
            return answer

        try:
            # A proxy that balances calls may give a stray member the first of each connection.
            with suppress(errors.OtherCluster):
                return await log_in_and_call()
            return await log_in_and_call()
        except errors.Unavailable as error:
            self.links.trouble = f"{link.connection.endpoint.address}: {error}"
            if not isinstance(error, _HEALTHY):
                self.links.leave(link)
            raise login.explain(error, token) from None

    async def _repeat(self, once: Callable[[], Routine[M]]) -> M:
        pause = 0.0
        while True:
            try:
                return await once()
            except errors.OutcomeUnknown:
                raise
            except errors.Unavailable:
                pause = await self._pause(pause, _LONGEST_PAUSE_SECONDS)

    async def _pause(self, last: float, longest: float) -> float:
        pause = min(max(2 * last, _FIRST_PAUSE_SECONDS), longest)
        await self.loop.sleep(with_jitter(pause, self._random.random()))
        return pause


class Patience:
    """Limits the attempts of one call if a proxy may have given it to a stalled member."""

    def __init__(self, calls: Calls) -> None:
        self._calls, self._least = calls, PROXIED_PATIENCE_SECONDS

    def seconds(self) -> float:
        return max(self._least, 2 * self._calls.took) if self._calls.route.may_be_proxied() else inf

    async def exchange(self, stream: Stream, request: object, kind: type[M]) -> M:
        calls, limit = self._calls, self.seconds() if stream.is_repeatable else inf
        began = calls.loop.time()
        try:
            answer = await stream.exchange(request, kind, limit)
        except errors.Silent:
            self._least = 2 * limit
            raise
        calls.took = calls.loop.time() - began
        return answer


def check_fenced(stream: Stream, connection: Connection, fences: Metadata) -> None:
    """Raises unless the member that has answered on `stream` has checked all its fences."""
    if fences and stream.metadata.get("holdfast-fence-checked") != str(len(fences)):
        raise errors.Unsupported(
            f"{connection.endpoint.address} executed the call without checking its fence: "
            "connect to members of Holdfast, not through a gRPC proxy"
        )
