"""Tells a stalled member from a slow cluster, because only the first is cured by going elsewhere.

    a call is silent -> probe its member -+- it responds first: nothing changes
                        slow or failing   |
                        -> probe others --+- one responds first: the member has stalled

A *probe* is a read that only a member with a quorum responds to. A check runs on the thread of the
silent connection, and its probes of other members on the session's thread, which has the route.
"""

import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle, islice
from typing import NamedTuple

from . import _errors as errors
from . import _messages as pb
from . import _timing as timing
from ._dial import Address
from ._errors import HoldfastError
from ._http2 import NEEDS_LEADER, Connection
from ._loop import Loop, Routine, Task
from ._route import Route
from ._search import MOST_PROXIED_ATTEMPTS
from ._settings import Endpoint
from ._silence import CONGESTED_BYTES, PATIENCE_SECONDS
from ._waiting import Changes

_PROBE = pb.RangeRequest(b"\0", count_only=True)
#: After an election all members respond together, so the own one has this much longer.
_TIE_SECONDS = 0.1
#: A probe on the other thread cannot be cancelled.
_DELEGATED_SECONDS = 10.0


class Target(NamedTuple):
    endpoint: Endpoint
    address: Address


class Stall(NamedTuple):
    #: None if the stalled connection had no address yet.
    address: Address | None
    #: The route keeps the connection of its probe for the next call of `connect`.
    winner: Target


@dataclass
class _Race:
    """What the two threads of a check share."""

    address: Address | None
    changes: Changes = field(default_factory=Changes)
    has_own_failed: bool = False
    winner: Target | None = None
    is_over: bool = False


class Checks:
    """`ttl` returns the granted TTL."""

    def __init__(self, route: Route, ttl: Callable[[], int]) -> None:
        self._route, self._ttl = route, ttl
        self.may_be_proxied = route.may_be_proxied

    async def run(
        self,
        loop: Loop,
        address: Address | None,
        probe_own: Callable[[], Routine[object]],
        has_responded: Callable[[], bool] = bool,
    ) -> Stall | None:
        """Checks the member at `address`, from either loop. Returns None unless it has stalled.

        `has_responded` returns whether the connection has received a message, but for the probe's.
        """
        race = _Race(address)

        def note_failure() -> None:
            race.has_own_failed = True
            race.changes.notify()

        own = Task(loop, self._repeat(loop, probe_own, note_failure))
        own.ended.listeners.add(race.changes.notify)
        try:
            is_decided = partial(loop.until, race.changes)
            await is_decided(lambda: own.is_done() or race.has_own_failed, PATIENCE_SECONDS)
            if not own.is_done() and not has_responded():
                self._route.loop.post(lambda: Task(self._route.loop, self._probe_others(race)))
                await is_decided(lambda: own.is_done() or race.winner, timing.LONGEST_WAIT_SECONDS)
            if not race.winner or await is_decided(own.is_done, _TIE_SECONDS) or has_responded():
                return None
            if address and address != race.winner.address:
                self._route.loop.post(partial(self._route.dialer.note_stall, address))
            return Stall(address, race.winner)
        finally:
            own.cancel()
            race.is_over = True
            race.changes.notify()

    async def probe_own(self, loop: Loop, own: Connection, unanswered_bytes: int) -> None:
        """Probes the member of a connection of `loop`, which has so many bytes of requests."""
        route = self._route

        async def probe_anew() -> None:
            connection = await route.dial(own.endpoint, [own.address])
            try:
                await route.verify(connection)
                await _probe(connection)
            finally:
                connection.retire()

        async def probe_in_time() -> None:
            await route.loop.within(_DELEGATED_SECONDS, probe_anew(), errors.Silent())

        if unanswered_bytes <= CONGESTED_BYTES:
            await _probe(own)
            return
        await loop.delegate(route.loop, probe_in_time)

    async def _repeat(
        self,
        loop: Loop,
        attempt: Callable[[], Routine[object]],
        on_failure: Callable[[], None] = lambda: None,
    ) -> None:
        began = loop.time()
        while True:
            with suppress(HoldfastError):
                await attempt()
                return
            on_failure()
            pause = timing.backoff(self._ttl(), loop.time() - began, None)
            await loop.sleep(timing.with_jitter(pause, random.SystemRandom().random()))

    async def _probe_others(self, race: _Race) -> None:
        loop = self._route.loop
        tasks: list[Task[None]] = []
        try:
            for delay, target in self._plan(race.address):
                tasks.append(Task(loop, self._probe_other(race, delay, target)))
            await loop.until(race.changes, lambda: race.is_over or race.winner)
        finally:
            for task in tasks:
                task.cancel()

    def _plan(self, own: Address | None) -> list[tuple[float, Target]]:
        """Returns the delay of each probe. The start has looked the names up."""
        route, dialer = self._route, self._route.dialer
        targets = [Target(it, address) for it in route.endpoints() for address in dialer.known(it)]
        if not route.may_be_proxied():
            others = (it for it in targets if it.address != own)
            return [(PATIENCE_SECONDS * dialer.has_stalled(it.address), it) for it in others]
        targets.sort(key=lambda it: (it.address == own, dialer.has_stalled(it.address)))
        repeated = islice(cycle(targets), MOST_PROXIED_ATTEMPTS)
        return [(PATIENCE_SECONDS * position, it) for position, it in enumerate(repeated)]

    async def _probe_other(self, race: _Race, delay: float, target: Target) -> None:
        route = self._route
        connection: Connection | None = None

        async def attempt() -> None:
            nonlocal connection
            if connection is None or connection.is_retired:
                connection = await route.dial(target.endpoint, [target.address])
            await route.verify(connection)
            await _probe(connection)
            if not race.is_over and not race.winner:
                route.keep_unused(connection)
                route.close_unused_later()
                connection, race.winner = None, target
                race.changes.notify()

        try:
            await route.loop.sleep(delay)
            await self._repeat(route.loop, attempt)
        finally:
            if connection:
                connection.retire()


async def _probe(connection: Connection) -> None:
    """Raises unless its member has a quorum, which it confirms before it checks any right."""
    passing = suppress(errors.TokenRefused, errors.PermissionDenied)
    with passing, connection.open(pb.RANGE, (NEEDS_LEADER,)) as stream:
        stream.is_probe = True
        await stream.exchange(_PROBE, pb.Empty)
