"""The spare connection, which a member with many sessions asks for.

It saves the next stream its handshake.
"""

from contextlib import suppress

from . import _errors as errors
from ._dial import Address
from ._http2 import Connection
from ._loop import Task
from ._route import Route
from ._settings import Endpoint

#: A member repeats its request every minute, for as long as the cluster has room.
_LIFETIME_SECONDS = 150.0


class Spare:
    def __init__(self, route: Route) -> None:
        self._route, self._loop = route, route.loop
        self._connection: Connection | None = None
        self._task: Task[None] | None = None

    def keep(self, present: Connection, limit_seconds: float) -> None:
        """Checks or opens a connection to the endpoint after the present one, in the background."""
        if self._task:
            self._task.cancel()
        self._task = Task(self._loop, self._keep(present, limit_seconds))

    async def take_or_connect(self, endpoint: Endpoint, other_than: Address | None) -> Connection:
        """As `Route.connect`, but uses the spare if that leads to the endpoint and still works."""
        taken = self._connection
        if taken and taken.endpoint == endpoint:
            self._connection = None
            is_usable = False
            try:
                # Its member may hang, and a slow stream must not be given up for that one.
                is_usable = taken.address != other_than and await self._route.reaches_home(taken)
            finally:
                if not is_usable:
                    taken.retire()
            if is_usable:
                return taken
        return await self._route.connect(endpoint, other_than)

    async def _keep(self, present: Connection, limit_seconds: float) -> None:
        # The session then connects when it has to, and the next request tries again.
        with suppress(errors.HoldfastError):
            await self._loop.within(limit_seconds, self._renew(present), errors.Silent())
            await self._loop.sleep(_LIFETIME_SECONDS)
        self._replace(None)

    async def _renew(self, present: Connection) -> None:
        endpoints = self._route.endpoints()
        # The application may have replaced the list.
        turn = endpoints.index(present.endpoint) + 1 if present.endpoint in endpoints else 0
        self._replace(await self.take_or_connect(endpoints[turn % len(endpoints)], present.address))

    def _replace(self, connection: Connection | None) -> None:
        if self._connection:
            self._connection.retire()
        self._connection = connection
