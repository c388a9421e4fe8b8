"""Follows the keys with a prefix: a listing, then the changes after it.

For a watch, the engine reads on only when the application has taken all that has arrived. So the
changes for a slow reader wait in the cluster, and if they are compacted there, a new listing
replaces them.
"""

import logging
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from math import inf
from types import MappingProxyType
from typing import NamedTuple

from . import _codec
from . import _errors as errors
from . import _messages as pb
from ._engine import Engine, Job
from ._keys import needing, span
from ._settings import to_text
from ._waiting import Changes

#: Longer than it takes to replace a silent member.
STALE_SECONDS = 7.0
#: A failure that lasts is logged this often.
_REPORT_SECONDS = 60.0


@dataclass(frozen=True)
class Update:
    """One state of the keys with a prefix.

    Attributes:
        values: All keys with their values. They change when the loop continues, so copy them to
            keep them. Other threads need `Client.view`.
        changes: The keys that were written since the previous update. None is a deleted key.
        revision: The revision at which the cluster had this state.
        stale: Whether no member has confirmed the state for seven seconds. Another update follows
            when one does.
    """

    values: Mapping[str, bytes]
    changes: Mapping[str, bytes | None]
    revision: int
    stale: bool = False


class Batch(NamedTuple):
    revision: int
    pairs: Mapping[str, bytes | None]
    is_listing: bool


class NeedsListing(errors.Compacted):
    """`_deliver` has no use for the rest of the stream."""


class Feed(Job[None]):
    """Passes listings and changes to `_deliver`, on the thread of the calls."""

    is_endless = True

    def __init__(self, engine: Engine, prefix: bytes) -> None:
        super().__init__(engine, lambda: engine.calls.for_ever(self._follow))
        #: Why the keys could last not be read.
        self.trouble: str | None = None
        self._prefix = prefix
        # Without a revision, a listing is due.
        self._revision = self._generation = 0
        # Reading before every stream could hit the same silent member of a balancer each time.
        self._has_read = False
        self._reported_at = -inf

    async def _deliver(self, batches: Sequence[Batch]) -> None:
        """Receives one listing, some transactions, or nothing as a sign of life."""
        raise NotImplementedError

    async def _follow(self) -> None:
        keys, calls, (start, end) = self.engine.keys, self.engine.calls, span(self._prefix)
        if self._generation != calls.generation:
            self._revision = 0
        if self._revision and not self._has_read:
            # This renews an expired login, and shows that the member is up to date.
            with needing("read on the prefix", [self._prefix]):
                page = await keys.range(pb.RangeRequest(start, end, count_only=True))
            if (page.header or pb.Header()).revision < self._revision:
                self._revision = 0
        if not self._revision:
            await self._list()
        self._has_read = True
        if self._generation == calls.generation:
            request = pb.KeyWatchRequest(pb.WatchCreateRequest(start, end, self._revision + 1))
            try:
                await calls.stream("/etcdserverpb.Watch/Watch", request, self._receive)
            except (errors.Compacted, errors.TooLarge):
                self._revision = 0

    async def _receive(self, data: _codec.Buffer) -> None:
        answer = _codec.decode(pb.KeyWatchResponse, data)
        self._has_read = False
        if answer.canceled:
            raise errors.Compacted() if answer.compact_revision else errors.Passing()
        pairs = ((event.kv, event.is_delete) for event in answer.events if event.kv)
        batches = []
        for self._revision, together in groupby(pairs, lambda pair: pair[0].mod_revision):
            changes = {to_text(it.key): None if gone else it.value for it, gone in together}
            batches.append(Batch(self._revision, changes, is_listing=False))
        await self._deliver(batches)

    async def _list(self) -> None:
        try:
            self._revision, found = await self.engine.keys.list(self._prefix)
        except (errors.Unavailable, errors.Passing) as error:
            self._report_trouble(error)
            raise
        self._generation = self.engine.calls.generation
        await self._deliver([Batch(self._revision, found, is_listing=True)])

    def _report_trouble(self, error: errors.HoldfastError) -> None:
        self.trouble = str(error)
        if time.monotonic() >= self._reported_at + _REPORT_SECONDS:
            self._reported_at = time.monotonic()
            text = f"cannot read the prefix {to_text(self._prefix)!r} (retrying): {error}"
            self.engine.events.emit(logging.WARNING, "cannot_watch", text)

    def _report_stale(self) -> None:
        text = f"the keys with the prefix {to_text(self._prefix)!r} may be out of date"
        self.engine.events.emit(logging.WARNING, "stale", text)


class Follower(Feed):
    """Gives the application each transaction in turn."""

    def __init__(self, engine: Engine, prefix: bytes) -> None:
        super().__init__(engine, prefix)
        self._unread: deque[Batch] = deque()
        self._stale_at = inf
        self._taken = Changes()
        # The application's.
        self._values: dict[str, bytes] = {}
        self._last: Update | None = None

    # For the application.

    def has_news(self) -> bool:
        if self._unread or self.error:
            return True
        return self._last is not None and self._last.stale != self._is_stale()

    def take(self) -> Update:
        """Returns the next update, after `has_news`."""
        self.raise_error()
        values, last, is_stale = self._values, self._last, self._is_stale()
        revision, changes, is_listing = Batch(last.revision if last else 0, {}, False)
        if self._unread:
            revision, changes, is_listing = self._unread.popleft()
            is_stale = False
            if not self._unread:
                self._stale_at = time.monotonic() + STALE_SECONDS
                self.engine.post_call(self._taken.notify)
        if is_listing:
            deleted = dict.fromkeys(values.keys() - changes.keys())
            changes = deleted | {key: new for key, new in changes.items() if values.get(key) != new}
        for key, value in changes.items():
            if value is None:
                values.pop(key, None)
            else:
                values[key] = value
        if is_stale:
            self._report_stale()
        self._last = Update(MappingProxyType(values), changes, revision, is_stale)
        return self._last

    def _is_stale(self) -> bool:
        return time.monotonic() >= self._stale_at

    # For the engine.

    def sweep(self) -> None:
        if self._is_stale():
            self.changes.notify()

    async def _deliver(self, batches: Sequence[Batch]) -> None:
        self._unread.extend(batches)
        self._stale_at = time.monotonic() + STALE_SECONDS
        self.changes.notify()
        await self.engine.calls.loop.until(self._taken, lambda: not self._unread)
