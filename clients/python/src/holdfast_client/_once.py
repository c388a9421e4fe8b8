"""One call of `once`, without the waiting and the work, which differ between threads and asyncio.

The caller owns the lock until the work has ended. Then the job that records the result owns it.
"""

import inspect
import math
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Generic, NamedTuple, Self, TypeVar

from . import _blocks, _clock
from . import _errors as errors
from ._engine import Engine, Job
from ._holds import Guard, Ticket, spec, want
from ._ledger import MOST_ATTEMPTS, Ledger, Terms, record_key
from ._loop import Routine
from ._recorder import PAUSE_SECONDS, Recorder, Refusals
from ._settings import seconds, to_text, whole
from ._waiting import Changes

T = TypeVar("T")
A = TypeVar("A", bound="BaseAttempt")

DEFAULT_ATTEMPTS = 3
#: The default wait allows this time for the work of each attempt, and two TTLs to notice a crash.
_ASSUMED_WORK_SECONDS = 3600
#: It also allows for an outage before the first attempt.
_ASSUMED_OUTAGE_SECONDS = 60
#: Over a hundred years, and well below the longest lease.
_LONGEST_RETENTION_SECONDS = 2**32 - 1
#: With this value, waiters count as standbys and raise no alert.
_LOCK_VALUE = b"holdfast:once"


@dataclass(frozen=True)
class Done(Generic[T]):
    """The work of `once` has succeeded, and that is recorded.

    Attributes:
        ran: Whether this call did the work. Otherwise an earlier call did, in any process.
        attempt: The number of the attempt that succeeded, from 1.
        value: What the work returned, or None unless it `ran` here.
    """

    ran: bool
    attempt: int
    value: T | None = None


class BaseAttempt(Guard):
    id: str
    number: int


class Wait(NamedTuple):
    changes: Changes
    is_ready: Callable[[], bool]
    timeout: float = math.inf


class _RecorderJob(Job[None]):
    # Only its single calls count against the limit of the engine.
    is_endless = True
    outlasts_close = True


class Call(Generic[A]):
    """For a `with` block, whose end gives up all but the recording of a result."""

    #: The guard and the ledger of the latest request for the lock.
    attempt: A
    ledger: Ledger

    def __init__(
        self,
        engine: Engine,
        guard: Callable[[Ticket], A],
        name: str,
        id: str,
        attempts: int,
        wait: float | None,
        retention: float | None,
    ) -> None:
        self._engine = engine
        self._guard = guard
        self._id = id
        self._terms = Terms(
            key=record_key(name, id),
            attempts=whole("attempts", attempts, MOST_ATTEMPTS),
            owner=engine.session.owner,
            retention_seconds=_whole_seconds(retention),
            ttl_seconds=engine.settings.ttl,
        )
        self._request = spec(wait, want(name, value=_LOCK_VALUE))
        self._wait = default_wait(attempts, engine.settings.ttl) if wait is None else wait
        self._ticket: Ticket | None = None
        self._earlier_tokens: tuple[int, ...] = ()
        #: The job that writes or renews the start, and the one that writes the result.
        self._starting: Job[None] | None = None
        self._finishing: Job[None] | None = None

    def __enter__(self) -> Self:
        self._statement = _blocks.take_statement(self)
        return self

    @_blocks.watched
    def __exit__(self, *exception: object) -> None:
        if self._finishing is None or self._finishing.is_settled():
            self._leave()

    def begin(self, user: object) -> Iterator[Wait]:
        """Yields the waits of a thread or task, until the start is recorded or the id is done."""
        _blocks.refuse_deadlock(user, self._engine, self._request)
        refusals = Refusals(self._engine.events, self._terms.key)
        left = self._wait
        deadline = _clock.now() + left
        while True:
            try:
                yield from self._acquire(left)
                yield from self._start()
                return
            except errors.Passing as refusal:
                refusals.tolerate(refusal)
                failure: errors.HoldfastError = refusal
            except errors.LockLost as loss:
                if loss.cause is errors.Cause.CLOSED:
                    raise errors.Closed("the client is closed") from None
                failure = errors.Unavailable(f"the work has not begun within the wait: {loss}")
            self._leave()
            left = round(deadline - _clock.now() - PAUSE_SECONDS, 3)
            if left <= 0:
                raise failure
            yield Wait(Changes(), bool, PAUSE_SECONDS)

    def finish(self, error: BaseException | None) -> Wait:
        """Begins to record the end of the work. That continues even if the caller does not wait."""
        failure = None if error is None else "".join(traceback.format_exception_only(error)).strip()

        async def record() -> None:
            try:
                await self._recorder.finish(failure)
            finally:
                self._engine.withdraw(job)

        self._stop_starting()
        job = _RecorderJob(self._engine, record)
        job.start()
        self._finishing = job
        self.attempt._ticket.statement = None
        return Wait(job.changes, job.is_settled)

    def done(self, value: T | None = None) -> Done[T]:
        """Returns the result of a call whose work has not failed, or raises `Unrecorded`."""
        if self._finishing and not self._finishing.is_done:
            raise errors.Unrecorded(
                f"the work has succeeded, but {to_text(self._terms.key)!r} may not show that, "
                f"so another caller may repeat it: {self._finishing.error}"
            )
        return Done(self.ledger.has_started, self.ledger.record.attempt, value)

    def _acquire(self, wait: float) -> Iterator[Wait]:
        ticket = Ticket(self._engine, replace(self._request, wait=wait))
        ticket.statement = self._statement
        self.attempt = self._guard(ticket)
        self._ticket = ticket
        ticket.enter()
        for is_ready, timeout in ticket.waits():
            yield Wait(ticket.changes, is_ready, timeout)
        ticket.check_granted()

    def _start(self) -> Iterator[Wait]:
        ticket = self.attempt._ticket
        self.ledger = Ledger(self._terms, ticket.token, self._earlier_tokens)
        self._earlier_tokens += (ticket.token,)
        self._recorder = Recorder(self.attempt, self.ledger)
        job = self._run(self._recorder.settle)
        yield Wait(ticket.changes, lambda: job.is_settled() or ticket.has_ended())
        if job.is_done and not self.ledger.has_started:
            return
        job.raise_error()
        # After an outage, the start may be confirmed before a renewal is. The work would then be
        # stopped at once.
        while not ticket.has_ended() and ticket.seconds_left() < self._terms.ttl_seconds / 4:
            ticket.progress()
            yield Wait(ticket.changes, ticket.has_ended, PAUSE_SECONDS)
        ticket.check()
        ticket.progress()
        self.attempt.id = self._id
        self.attempt.number = self.ledger.record.attempt
        if self.ledger.lease:
            self._run(self._recorder.renew)

    def _run(self, routine: Callable[[], Routine[None]]) -> Job[None]:
        self._stop_starting()
        self._starting = _RecorderJob(self._engine, routine, self.attempt._ticket.changes)
        self._starting.start()
        return self._starting

    def _stop_starting(self) -> None:
        if self._starting:
            self._engine.withdraw(self._starting)
            self._starting = None

    def _leave(self) -> None:
        self._stop_starting()
        if self._ticket:
            self._ticket.release()
            if self._ticket.token and self._ticket.has_left():
                # In a child process, the guard of a thread also waits for the cluster.
                self.attempt._release()


def default_wait(attempts: int, ttl_seconds: int) -> float:
    return attempts * (_ASSUMED_WORK_SECONDS + 2 * ttl_seconds) + _ASSUMED_OUTAGE_SECONDS


def check_work(work: object, *, may_be_async: bool) -> None:
    """Refuses what a call would not run, before that costs an attempt."""
    if not callable(work) or inspect.isgeneratorfunction(work) or inspect.isasyncgenfunction(work):
        raise TypeError("work must be a function that takes the attempt, and no generator")
    if inspect.iscoroutinefunction(work) and not may_be_async:
        raise TypeError("an async function needs the client in holdfast_client.aio")


def check_returned(value: object) -> None:
    """A lambda can hide such a function, whose success must not be recorded."""
    if inspect.iscoroutine(value) or inspect.isgenerator(value) or inspect.isasyncgen(value):
        raise TypeError(f"the work has returned {value!r}: it must run that to its end itself")


def _whole_seconds(retention: float | None) -> int:
    if retention is None:
        return 0
    if not 0 < seconds("retention", retention) <= _LONGEST_RETENTION_SECONDS:
        raise errors.InvalidArgument(
            f"retention must be more than 0 and at most {_LONGEST_RETENTION_SECONDS} seconds, "
            f"or None to keep the record, not {retention!r}"
        )
    return math.ceil(retention)
