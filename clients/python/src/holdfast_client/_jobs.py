"""The calls outside the Session stream: fenced keys, proclamations, and what is followed."""

from collections import deque
from dataclasses import dataclass
from typing import Generic, TypeVar

from . import _machine as machine
from . import _messages as pb
from ._engine import Changes, Engine, Job
from ._errors import Unavailable
from ._settings import to_text
from ._transport import Call, Metadata

M = TypeVar("M")

#: An observer that falls further behind misses the oldest changes.
_MOST_UNREAD_LEADERS = 1024


@dataclass(frozen=True)
class Leader:
    """The leader of an election: what it proclaims, its fencing token, and its client's name."""

    value: bytes
    token: int
    owner: str


def start(job: Job) -> None:
    """Runs the job whenever a session is attached, until it ends or is withdrawn."""
    job.engine.submit(job, machine.Use(job.handle))


def check_answered(job: Job) -> None:
    """Raises the error of a job whose time is over, unless it has succeeded."""
    if job.is_done:
        return
    job.raise_error()
    why = job.engine.trouble or job.trouble or "the call is still in progress"
    effect = "" if job.is_repeatable else ", and the write may or may not apply"
    raise Unavailable(f"no answer within {job.engine.settings.timeout} s{effect}: {why}")


class Unary(Job, Generic[M]):
    """One call. A write is not repeated after doubt: the first attempt could apply later."""

    answer: M

    def __init__(
        self, engine: Engine, method: str, request: object, kind: type[M], fences: Metadata = ()
    ) -> None:
        super().__init__(engine)
        self._method, self._request, self._kind, self._fences = method, request, kind, fences
        self.is_repeatable = isinstance(request, pb.TxnRequest)

    def run(self, call: Call, lease: int) -> None:
        self.answer = call.unary(self._method, self._request, self._kind, self._fences)


class Leaders(Job):
    """Follows the leader of an election, and appends each change to `unread`."""

    is_endless = True

    def __init__(self, engine: Engine, name: bytes) -> None:
        super().__init__(engine)
        self.unread: deque[Leader | None] = deque(maxlen=_MOST_UNREAD_LEADERS)
        self._name = name
        self._lease = self._revision = 0
        self._last: tuple[int, bytes] | None = None

    def has_news(self) -> bool:
        return bool(self.unread) or self.is_settled()

    def run(self, call: Call, lease: int) -> None:
        if lease != self._lease:
            # A restore ends all sessions, and may lower the revision.
            self._lease, self._revision = lease, 0
        request = pb.ObserveRequest(self._name, self._revision)
        for answer in call.follow("/holdfast.v1.Elections/Observe", request, pb.ObserveResponse):
            self.pause = 0
            leader = answer.leader or answer.updated
            if leader is None and answer.vacant is None:
                continue
            self._revision = answer.header.revision if answer.header else 0
            state = (leader.term, leader.value) if leader else (0, b"")
            if state != self._last:
                self._last = state
                news = Leader(leader.value, leader.term, leader.owner) if leader else None
                self.unread.append(news)
                self.changes.notify()


class Members(Job):
    """Follows the holders of a read lock, and keeps their sorted values in `members`."""

    is_endless = True

    def __init__(self, engine: Engine, name: bytes, changes: Changes) -> None:
        super().__init__(engine, changes)
        self.members: tuple[str, ...] = ()
        self._name = name

    def run(self, call: Call, lease: int) -> None:
        request, holders = pb.WatchRequest(self._name), set()
        for answer in call.follow("/holdfast.v1.Locks/Watch", request, pb.WatchResponse):
            self.pause = 0
            if answer.lock:
                holders = {place.value for place in answer.lock.holders if place.value}
            members = tuple(map(to_text, sorted(holders)))
            if members != self.members:
                self.members = members
                self.changes.notify()
