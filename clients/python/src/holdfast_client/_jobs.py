"""What a client can see of locks without joining them: queues, leaders, members and shards."""

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

from . import _codec
from . import _errors as errors
from . import _messages as pb
from ._engine import Engine, Job
from ._hook import Kind, to_kind
from ._search import MOST_PROXIED_ATTEMPTS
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
    """A holder or a waiter. `value` is empty if it has more than 1,024 bytes.

    `label` and `kind` are those of its request, as in `LockEvent`.
    """

    owner: str
    token: int
    value: bytes
    weight: int
    limit: int
    label: str = ""
    kind: Kind = "lock"


@dataclass(frozen=True)
class Queue:
    """The first 1,000 queue entries of a lock, in order. `holding` and `waiting` count all."""

    holders: tuple[Contender, ...]
    waiters: tuple[Contender, ...]
    holding: int
    waiting: int


async def queue(engine: Engine, name: bytes) -> Queue:
    def contenders(places: Iterable[pb.Place]) -> tuple[Contender, ...]:
        return tuple(
            Contender(it.owner, it.token, it.value, it.weight, it.limit, it.label, to_kind(it.kind))
            for it in places
        )

    lock = await _read_lock(engine, name)
    return Queue(contenders(_holders(lock)), contenders(lock.waiters), lock.holding, lock.waiting)


async def members(engine: Engine, group: bytes) -> tuple[str, ...]:
    async def holders(name: bytes) -> tuple[pb.Place, ...]:
        return _holders(await _read_lock(engine, group + name))

    found = await holders(b"/members")
    # The user of a group without shards needs no right to this name.
    with suppress(errors.PermissionDenied):
        found += await holders(b"/workers")
    return _member_ids(found)


async def _read_lock(engine: Engine, name: bytes) -> pb.Lock:
    answer = await engine.calls.unary("/holdfast.v1.Locks/Get", pb.GetRequest(name), pb.GetResponse)
    return answer.lock or pb.Lock()


def _holders(lock: pb.Lock) -> tuple[pb.Place, ...]:
    return lock.holders or tuple(filter(None, [lock.holder]))


def _member_ids(holders: Iterable[pb.Place]) -> tuple[str, ...]:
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
        self._name = name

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
            self.members = _member_ids(holders.values())
            self.changes.notify()

        request = pb.WatchRequest(self._name, accept_changes=True)
        await self.engine.calls.stream("/holdfast.v1.Locks/Watch", request, receive)


class Shares(Job[None]):
    """Follows the `shards` that the cluster assigns to one worker. An outage leaves them."""

    is_endless = True

    def __init__(self, engine: Engine, group: pb.FollowedGroup, changes: Changes) -> None:
        super().__init__(engine, lambda: engine.calls.for_ever(self._follow), changes)
        self.shards: frozenset[int] = frozenset()
        self.on_sweep: Callable[[], None] = lambda: None
        self._request = pb.FollowRequest(group)
        #: Whether any member has known the call, and the failures since the first that has not.
        self._is_known, self._failures = False, 0

    def sweep(self) -> None:
        self.on_sweep()

    async def _follow(self) -> None:
        has_group = False

        async def receive(data: _codec.Buffer) -> None:
            nonlocal has_group
            answer, self._is_known = _codec.decode(pb.FollowResponse, data), True
            has_group = has_group or answer.group is not None
            if has_group and not answer.more:
                has_group = False
                self.shards = frozenset(_codec.unpack((answer.group or pb.GroupUpdate()).shards))
                self.changes.notify()

        try:
            await self.engine.calls.stream("/holdfast.v1.Changes/Follow", self._request, receive)
        except errors.Unavailable as error:
            self._refuse_old_members(error)
            raise

    def _refuse_old_members(self, error: errors.Unavailable) -> None:
        """Raises if all members that respond are too old. Each address gets at least two turns."""
        if isinstance(error, errors.TooOld) or self._failures:
            self._failures += 1
        if isinstance(error, errors.NoLeader | errors.Overloaded | errors.TokenRefused):
            self._failures = 0
        limit = max(2 * self.engine.calls.route.count_addresses(), MOST_PROXIED_ATTEMPTS)
        if self._failures >= limit and not self._is_known:
            raise errors.Unsupported("shards need members of 0.10.0 or later: upgrade all members")
