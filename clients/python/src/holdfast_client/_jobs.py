"""What a client can see of locks without joining them: queues, leaders and members."""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from . import _codec, _lookups
from . import _messages as pb
from ._engine import Engine, Job
from ._settings import to_text
from ._waiting import Changes

#: An observer that falls further behind misses the oldest changes.
_MOST_UNREAD_LEADERS = 1024


@dataclass(frozen=True)
class Leader:
    """The leader of an election: what it proclaims, its fencing token, and its client's name."""

    value: bytes
    token: int
    owner: str


@dataclass(frozen=True)
class Contender:
    """A holder or a waiter. `value` is empty if it has more than 1,024 bytes."""

    owner: str
    token: int
    value: bytes
    weight: int
    limit: int


@dataclass(frozen=True)
class Queue:
    """The first 1,000 queue entries of a lock, in order. `holding` and `waiting` count all."""

    holders: tuple[Contender, ...]
    waiters: tuple[Contender, ...]
    holding: int
    waiting: int


async def queue(engine: Engine, name: bytes) -> Queue:
    def contenders(places: Iterable[pb.Place]) -> tuple[Contender, ...]:
        return tuple(Contender(it.owner, it.token, it.value, it.weight, it.limit) for it in places)

    lock = await _lookups.read_lock(engine.calls, name)
    holders = _lookups.holders(lock)
    return Queue(contenders(holders), contenders(lock.waiters), lock.holding, lock.waiting)


def member_ids(holders: Iterable[pb.Place | Contender]) -> tuple[str, ...]:
    return tuple(map(to_text, sorted({place.value for place in holders if place.value})))


class Leaders(Job[None]):
    """Follows the leader of an election, and appends each change to `unread`."""

    is_endless = True

    def __init__(self, engine: Engine, name: bytes) -> None:
        super().__init__(engine, lambda: engine.calls.for_ever(self._follow))
        self.unread: deque[Leader | None] = deque(maxlen=_MOST_UNREAD_LEADERS)
        self._name = name
        self._generation = self._revision = 0
        self._last: tuple[int, bytes] | None = None

    def has_news(self) -> bool:
        return bool(self.unread) or self.is_settled()

    def take(self) -> Leader | None:
        self.raise_error()
        return self.unread.popleft()

    async def _follow(self) -> None:
        calls = self.engine.calls
        if self._generation != calls.generation:
            self._generation, self._revision = calls.generation, 0
        request = pb.ObserveRequest(self._name, self._revision)
        await calls.stream("/holdfast.v1.Elections/Observe", request, self._receive)

    async def _receive(self, data: _codec.Buffer) -> None:
        answer = _codec.decode(pb.ObserveResponse, data)
        leader = answer.leader or answer.updated
        if leader is None and answer.vacant is None:
            return
        self._revision = answer.header.revision if answer.header else 0
        state = (leader.term, leader.value) if leader else (0, b"")
        if state != self._last:
            self._last = state
            self.unread.append(Leader(leader.value, leader.term, leader.owner) if leader else None)
            self.changes.notify()


class Members(Job[None]):
    """Follows the holders of a read lock, and keeps their sorted values in `members`."""

    is_endless = True

    def __init__(self, engine: Engine, name: bytes, changes: Changes) -> None:
        super().__init__(engine, lambda: engine.calls.for_ever(self._follow), changes)
        self.members: tuple[str, ...] = ()
        #: The oldest member that has announced its number of shards.
        self.senior: pb.Place | None = None
        self.on_sweep: Callable[[], None] = lambda: None
        self._name = name

    def sweep(self) -> None:
        self.on_sweep()

    async def _follow(self) -> None:
        holders: dict[bytes, pb.Place] = {}

        async def receive(data: _codec.Buffer) -> None:
            answer = _codec.decode(pb.WatchResponse, data)
            if not (answer.lock or answer.synced or answer.joined or answer.left):
                return
            if answer.lock:
                holders.clear()
            for place in answer.left:
                holders.pop(place.key, None)
            for place in answer.lock.holders if answer.lock else answer.joined:
                holders[place.key] = place
            sharers = (place for place in holders.values() if place.weight > 1)
            self.senior = min(sharers, key=lambda place: place.token, default=None)
            self.members = member_ids(holders.values())
            self.changes.notify()

        request = pb.WatchRequest(self._name, accept_changes=True)
        await self.engine.calls.stream("/holdfast.v1.Locks/Watch", request, receive)
