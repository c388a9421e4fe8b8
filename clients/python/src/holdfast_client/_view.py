"""The newest state of the keys with a prefix, which the thread of the calls keeps up to date."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple

from . import _errors as errors
from ._base import BaseClient
from ._engine import Engine
from ._redirect import Scope
from ._settings import seconds, to_bytes, to_text
from ._sorted import SortedMap
from ._waiting import Steps, Wait, block
from ._watch import STALE_SECONDS, Batch, Feed, NeedsListing

#: The default limit for loading. It outlasts an election, and suffices for megabytes of keys.
LOAD_SECONDS = 30.0
#: A refusal lasts until an operator acts, and checking a password is expensive.
_REFUSED_PAUSE_SECONDS = 5.0


@dataclass(frozen=True, eq=False)
class Snapshot:
    """One state of the keys with a prefix. It never changes, so any thread may keep and read it.

    Attributes:
        values: All keys in order, with their values.
        revision: The revision at which the cluster had this state.
        stale: Whether no member had confirmed the state for seven seconds, or the view was closed.
    """

    values: Mapping[str, bytes]
    revision: int
    stale: bool = False


class _State(NamedTuple):
    """Readers choose by the clock, so they see the staleness even if the engine cannot run."""

    fresh: Snapshot
    stale: Snapshot
    stale_at: float


_EMPTY = Snapshot(SortedMap(), 0, stale=True)


class Mirror(Feed):
    """Applies all changes as they arrive. It shows `fallback` until it has loaded the keys."""

    def __init__(
        self, engine: Engine, prefix: bytes, wait: float, fallback: Snapshot | None = None
    ) -> None:
        super().__init__(engine, prefix)
        self.state = _State(fallback or _EMPTY, fallback or _EMPTY, -inf)
        self.load_by = time.monotonic() + wait
        self._has_fallback = fallback is not None
        self._values = SortedMap()
        self._reported_stale_at = -inf

    # For the application.

    def snapshot(self) -> Snapshot:
        state = self.state
        return state.stale if self.error or time.monotonic() >= state.stale_at else state.fresh

    def is_loaded(self) -> bool:
        return self.state.stale_at > -inf

    def is_answered(self) -> bool:
        return self.is_loaded() or self.error is not None

    def has_other(self, than: Snapshot | None) -> bool:
        return self.snapshot() is not than or self.error is not None

    # For the engine.

    def sweep(self) -> None:
        stale_at = self.state.stale_at
        if self._reported_stale_at < stale_at <= time.monotonic():
            self._reported_stale_at = stale_at
            self.engine.post_call(self._report_stale)
            self.engine.post_call(self.changes.notify)

    async def _follow(self) -> None:
        try:
            await super()._follow()
        except (errors.Unavailable, errors.Passing, errors.Closed):
            raise
        except errors.HoldfastError as error:
            if not self.is_loaded() and not self._has_fallback:
                raise
            self._report_trouble(error)
            await self.engine.calls.loop.sleep(_REFUSED_PAUSE_SECONDS)

    async def _deliver(self, batches: Sequence[Batch]) -> None:
        fresh, stale, stale_at = self.state
        is_listing = bool(batches) and batches[0].is_listing
        if not is_listing and time.monotonic() >= stale_at:
            # A stream does not say where its backlog ends.
            raise NeedsListing()
        if batches:
            changes = {key: value for batch in batches for key, value in batch.pairs.items()}
            before = SortedMap() if is_listing else self._values
            self._values = before.changed(changes)
            fresh = Snapshot(self._values, batches[-1].revision)
            stale = Snapshot(self._values, fresh.revision, stale=True)
        self.state = _State(fresh, stale, time.monotonic() + STALE_SECONDS)
        self.changes.notify()


class BaseView:
    """What the views of threads and of asyncio have in common."""

    def __init__(self, client: BaseClient[Any], prefix: str | bytes, wait: float | None) -> None:
        self._mirrors: dict[Scope, Mirror] = {}
        self._first: tuple[Scope, Mirror] | None = None
        self._is_closed = False
        self._client = client
        self._prefix, self._wait = to_bytes("prefix", prefix), seconds("wait", wait)

    def __del__(self) -> None:
        self.close()

    def snapshot(self) -> Snapshot:
        """Returns the newest state at once, also during an outage. It copies nothing.

        The first call in a forked child waits for a new listing, at most for the client's timeout.
        """
        return self._mirror().snapshot()

    def close(self) -> None:
        """Stops following, and ends all loops over this view. Its last state stays, as stale."""
        self._is_closed = True
        for mirror in self._mirrors.copy().values():
            if not mirror.engine.is_inherited():
                mirror.resolve(errors.Closed("the view is closed"))
                mirror.engine.withdraw(mirror)

    def _load(self) -> Steps:
        """Starts to load, unless the view is following already. Any failure closes the view."""
        scope = self._client._scope()
        mirror = self._mirrors.get(scope)
        if mirror is None or mirror.error:
            mirror = self._mirrors[scope] = Mirror(self._client._engine(), self._prefix, self._wait)
            self._first, self._is_closed = None, False
            mirror.start()
        try:
            yield Wait(mirror.changes, mirror.is_answered, self._wait)
            mirror.raise_error()
            if not mirror.is_loaded():
                what = f"the keys with the prefix {to_text(self._prefix)!r}"
                why = mirror.trouble or mirror.engine.calls.links.trouble
                raise errors.Unavailable(f"{what} were not loaded within {self._wait} s: {why}")
            self._first = self._client._scope(), mirror
        except BaseException:
            self.close()
            raise

    def _mirror(self) -> Mirror:
        """Follows the client into a forked child, and to the member of a test."""
        if (first := self._first) is None:
            raise RuntimeError("the view is not loaded: use `await` or `async with` on it first")
        scope = self._client._scope()
        mirror = self._mirrors.get(scope) or self._continue_in(scope, *first)
        if not mirror.is_answered():
            block(mirror.changes, mirror.is_answered, mirror.load_by - time.monotonic())
        return mirror

    def _continue_in(self, scope: Scope, origin: Scope, original: Mirror) -> Mirror:
        engine = self._client._engine()
        fallback = original.state.stale if scope.redirect is origin.redirect else _EMPTY
        new = Mirror(engine, self._prefix, engine.settings.timeout, fallback)
        mirror = self._mirrors.setdefault(scope, new)
        if self._is_closed:
            self.close()
        elif mirror is new:
            mirror.start()
        return mirror
