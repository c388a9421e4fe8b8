"""The deadlines of work that must report progress, as pure rules.

Work that misses its deadline loses its hold. Work whose hold has ended, for any cause, loses its
places after the same time without progress, but after at least a TTL. So it has at least as long to
stop as if the renewals had ended.
"""

from collections import OrderedDict
from math import inf


class Watchdog:
    """Its `limit` is in seconds, and infinite without a watchdog."""

    def __init__(self, limit: float) -> None:
        self._limit = limit
        #: By handle, the time of the latest progress, oldest first.
        self._holding: OrderedDict[int, float] = OrderedDict()
        self._stopping: OrderedDict[int, float] = OrderedDict()

    def note_granted(self, now: float, handle: int) -> None:
        self._holding[handle] = now

    def note_progress(self, now: float, handle: int) -> None:
        for watched in (self._holding, self._stopping):
            if handle in watched:
                watched[handle] = now
                watched.move_to_end(handle)

    def note_lost(self, now: float, handle: int) -> None:
        del self._holding[handle]
        self._stopping[handle] = now

    def forget(self, handle: int) -> None:
        self._holding.pop(handle, None)
        self._stopping.pop(handle, None)

    def due_at(self, ttl: int) -> float:
        return min(self._stalls_at(), self._hangs_at(ttl))

    def stalled(self, now: float) -> int | None:
        """Returns a hold that has missed its deadline."""
        return next(iter(self._holding)) if now >= self._stalls_at() else None

    def hung(self, now: float, ttl: int) -> int | None:
        """Returns a hold that has ended, and whose work has missed its deadline to stop."""
        return next(iter(self._stopping)) if now >= self._hangs_at(ttl) else None

    def _stalls_at(self) -> float:
        return next(iter(self._holding.values()), inf) + self._limit

    def _hangs_at(self, ttl: int) -> float:
        return next(iter(self._stopping.values()), inf) + max(self._limit, ttl)
