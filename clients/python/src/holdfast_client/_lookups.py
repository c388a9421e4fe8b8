"""Reads who holds the locks for which callers wait. It runs on the thread of the calls.

The answers serve only errors and warnings, so nothing waits for them, and a failure has no effect.
"""

from contextlib import suppress
from dataclasses import dataclass

from . import _clock
from . import _messages as pb
from ._calls import Calls
from ._errors import HoldfastError
from ._loop import Task

#: A read is shared for this long.
_SHARED_SECONDS = 1.0
#: So many reads are shared or unanswered at a time. Further waits name no holder.
_MOST_READS = 16


@dataclass
class Lookup:
    name: bytes
    began_at: float
    is_done: bool = False
    #: Empty without an answer. Any thread may read it.
    holders: tuple[pb.Place, ...] = ()

    def is_shared(self) -> bool:
        return _clock.now() < self.began_at + _SHARED_SECONDS


class Lookups:
    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._recent: list[Lookup] = []

    def find(self, name: bytes, since: float) -> Lookup | None:
        """Returns a read that has begun after `since`, or None at the limit."""
        self._recent = [it for it in self._recent if it.is_shared() or not it.is_done]
        for lookup in self._recent:
            # An earlier read may name a holder that was never in this caller's way.
            if lookup.name == name and lookup.is_shared() and lookup.began_at >= since:
                return lookup
        if len(self._recent) >= _MOST_READS:
            return None
        lookup = Lookup(name, _clock.now())
        self._recent.append(lookup)
        Task(self._calls.loop, self._read(lookup))
        return lookup

    async def _read(self, lookup: Lookup) -> None:
        try:
            with suppress(HoldfastError):
                lookup.holders = holders(await read_lock(self._calls, lookup.name))
        finally:
            lookup.is_done = True


async def read_lock(calls: Calls, name: bytes) -> pb.Lock:
    answer = await calls.unary("/holdfast.v1.Locks/Get", pb.GetRequest(name), pb.GetResponse)
    return answer.lock or pb.Lock()


def holders(lock: pb.Lock) -> tuple[pb.Place, ...]:
    return lock.holders or tuple(filter(None, [lock.holder]))
