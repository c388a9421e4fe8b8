"""One call of `once`, without the waiting and the work, which differ between threads and asyncio.

      .--> take_back, after a stop before the work
    begin --> enter_work --> finish --> done
      ^---- after a failure ----'

The caller owns the lock, except while the job runs that records a result or takes a start back.
"""

import inspect
import math
import threading
from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Generic, Self, TypeVar

from . import _blocks, _clock
from . import _errors as errors
from ._attempts import BEGIN, AttemptRequest, BeginResponse, Verdict, key_of
from ._engine import Engine, Job
from ._holds import Guard, Ticket, is_inside_job, spec, want
from ._loop import Routine
from ._recorder import CHECK_SECONDS, PAUSE_SECONDS, Recorder, Refusals
from ._settings import refuse_address, seconds, to_name, whole
from ._waiting import Changes, Steps, Wait
from ._waits import await_grant

T = TypeVar("T")
A = TypeVar("A", bound="BaseAttempt")

DEFAULT_ATTEMPTS = 3
_MOST_ATTEMPTS = 2**32 - 1
#: The default wait allows this time for the work of each attempt, and two TTLs to notice a crash.
_ASSUMED_WORK_SECONDS = 3600
#: It also allows for an outage before the first attempt.
_ASSUMED_OUTAGE_SECONDS = 60
#: For a retention or a pause. It is over a hundred years, and well below the longest lease.
_LONGEST_SECONDS = 2**32 - 1
#: Even a shorter wait allows this for the first read.
_LEAST_READ_SECONDS = 1.0
#: What remains of a wait that has run out. 0 would be a try, which has a longer time limit.
_LAST_MOMENT_SECONDS = 0.001
#: Below cluster version 7, only this value makes waiters count as standbys, which raise no alert.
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
    _detail = ""

    def set_detail(self, text: str) -> None:
        """Sets the text that is recorded if this attempt fails, instead of the exception's type.

        `holdfast runs` shows its first 256 bytes, and backups keep them.
        """
        self._detail = str(text)


class _RecorderJob(Job[T]):
    # Only its single calls count against the limit of the engine.
    is_endless = True
    outlasts_close = True


class Call(Generic[A]):
    """For a `with` block, whose end gives up all but the recording of a result."""

    #: The guard of the latest request for the lock.
    attempt: A

    def __init__(
        self,
        engine: Engine,
        guard: Callable[[Ticket], A],
        name: str,
        id: str,
        attempts: int | None,
        wait: float | None,
        retention: float | None,
        retry_pause: float | None,
        label: str | None,
    ) -> None:
        self._engine = engine
        self._guard = guard
        self._id = id
        self._enclosing = _blocks.own_holds()
        if not isinstance(id, str):
            raise errors.InvalidArgument(f"id must be str, not {type(id).__name__}")
        limit = _MOST_ATTEMPTS if attempts is None else attempts
        # The member checks the name and the id.
        self._terms = AttemptRequest(
            name=to_name("name", name),
            id=refuse_address("id", id.encode(errors="surrogatepass")),
            attempts=whole("attempts", limit, _MOST_ATTEMPTS),
            retention_seconds=math.ceil(_optional_seconds("retention", retention)),
        )
        self._request = spec(wait, label, want(name, value=_LOCK_VALUE))
        self._pause = _optional_seconds("retry_pause", retry_pause)
        usual_wait = default_wait(attempts, engine.ttl(), self._pause)
        self._wait = usual_wait if wait is None else wait
        self._deadline = _clock.now() + self._wait
        #: With a pause or a wait of its own, the call outlasts a full store for its whole wait.
        self._patient_until = self._deadline if self._pause or wait is not None else -math.inf
        #: What `begin` has found, and the number of that attempt or success.
        self.must_work, self._number = False, 0
        #: Whether the work was told to stop, and the exception of the latest attempt.
        self.was_stopped = False
        self._failure: BaseException | None = None
        #: Whether the caller wants the lock back after the record, and whether it may take it.
        self._will_pause = self._is_recorded = False
        self._ticket: Ticket | None = None
        self._earlier_tokens: tuple[int, ...] = ()
        #: The job that reads, writes or renews before the result, and the one that writes that.
        self._starting: Job[Any] | None = None
        self._finishing: Job[None] | None = None
        #: The job that writes a start, until the work is entered or the lock is left.
        self._unused: Job[BeginResponse] | None = None

    def __enter__(self) -> Self:
        self._statement = _blocks.take_statement(self)
        return self

    @_blocks.watched
    def __exit__(self, *exception: object) -> None:
        # The traceback of the failure refers to this object.
        self._will_pause, self._failure = False, None
        if self._finishing is None or self._is_recorded or self._finishing.is_settled():
            self._leave()
        elif self._ticket:
            self._ticket.report_end()

    def begin(self, user: object) -> Steps:
        """Yields the waits of a thread or task, until it `must_work` or the call is `done`."""
        self.must_work = False
        if self._failure is not None:
            yield from self._pause_and_leave()
            if self._engine.is_closing or _clock.now() >= self._deadline:
                return
        _blocks.refuse_deadlock(user, self._engine, self._request)
        try:
            found = yield from self._find_success()
            if found and found.verdict == Verdict.DONE:
                self._number = found.attempt
            else:
                yield from self._take_turn()
            self._failure = None
        except errors.HoldfastError as error:
            # Callers take the error of a wait to mean that no work has run.
            if self._failure is None or isinstance(error, errors.Closed):
                raise

    def enter_work(self) -> A:
        """Returns the argument of the work. From here on, the attempt counts."""
        if self._terms.retention_seconds:
            self._run(self._recorder.renew)
        self._unused = None
        return self.attempt

    def take_back(self) -> Wait:
        """After any exception, begins to take back a start whose work was not entered."""
        starting, self._unused = self._unused, None
        if starting is None or starting.error:
            return Wait(Changes(), lambda: True)
        self._stop_starting()
        return self._conclude(self._recorder.take_back)

    def finish(self, error: BaseException | None, *, was_cancelled: bool = False) -> Wait:
        """Begins to record the end of the work. Raises `error` if the work was not entered."""
        if error is not None and self._unused:
            raise error
        ticket, failure = self.attempt._ticket, None
        # This reads the clock, so a loss during the work is noted before its end.
        has_ended = error is not None and ticket.has_ended()
        ticket.has_returned, ticket.has_succeeded = True, error is None
        self._stop_starting()
        if error is not None:
            failure = self.attempt._detail or _type_name(error)
            # The exit of a child that the work has forked does not end the attempt.
            self._failure = error if self._engine.is_inherited() else _made_loud(error)
            self.was_stopped = was_cancelled or has_ended or not isinstance(error, Exception)
            if has_ended and getattr(ticket.error, "cause", None) is not errors.Cause.CLOSED:
                # An attempt that has lost its lock has no result.
                return Wait(ticket.changes, ticket.has_ended)
            has_attempt = self._number < self._terms.attempts
            self._will_pause = self._pause > 0 and has_attempt and not self.was_stopped
        release = not self._will_pause and ticket.cede_release()

        async def record() -> None:
            await self._recorder.finish(failure, self._wait, release=release)
            self._is_recorded = True

        return self._conclude(record)

    def _conclude(self, write: Callable[[], Routine[None]]) -> Wait:
        """Passes the lock to a job, which continues even if the caller does not wait."""
        ticket = self.attempt._ticket

        async def write_and_release() -> None:
            try:
                await write()
            finally:
                if not self.tries_again():
                    ticket.release()
                self._engine.withdraw(job)

        job = _RecorderJob(self._engine, write_and_release)
        job.start()
        self._finishing = job
        ticket.statement = None
        return Wait(job.changes, job.is_settled)

    def tries_again(self) -> bool:
        """After the wait of `finish`, whether to `begin` again."""
        return self._is_recorded and self._will_pause

    def done(self, value: T | None = None) -> Done[T]:
        """Returns the result of the call, or raises the failure of its work or `Unrecorded`."""
        if self._failure is not None:
            raise self._failure
        if self._finishing and not self._is_recorded:
            raise errors.Unrecorded(
                f"the work has succeeded, but {key_of(self._terms)!r} may not show that, "
                f"so another caller may repeat it: {self._finishing.error}"
            )
        return Done(self.must_work, self._number, value)

    def _pause_and_leave(self) -> Steps:
        ticket, end = self.attempt._ticket, min(_clock.now() + self._pause, self._deadline)
        ticket.statement, self._finishing = self._statement, None
        self._will_pause = self._is_recorded = False
        self._earlier_tokens = ()
        while not self._engine.is_closing and _clock.now() < end:
            ticket.progress()
            yield Wait(Changes(), bool, CHECK_SECONDS)
        self._leave()

    def _find_success(self) -> Generator[Wait, None, BeginResponse | None]:
        """Looks for a success without the lock, through outages within the wait.

        Without an answer the caller queues, and meets the refusal or the outage again there.
        A wait of 0 allows the time of only one call, so it raises `Unavailable` here.
        """
        engine = self._engine
        end = _clock.now() + max(self._wait_left() or math.inf, _LEAST_READ_SECONDS)
        while not self._is_refused() and (left := end - _clock.now()) > 0:
            job = Job(engine, partial(engine.calls.unary, BEGIN, self._terms, BeginResponse))
            self._replace_starting(job)
            yield Wait(job.changes, job.is_settled, left)
            self._stop_starting()
            if job.is_done:
                return job.result
            if isinstance(job.error, errors.InvalidArgument | errors.Unsupported):
                job.raise_error()
            if not isinstance(job.error, errors.Unavailable):
                break
            if not self._wait:
                job.raise_error()
            yield Wait(Changes(), bool, PAUSE_SECONDS)
        return None

    def _take_turn(self) -> Steps:
        engine, refusals = self._engine, None
        while True:
            try:
                yield from self._acquire(self._wait_left())
                yield from self._start()
                return
            except errors.Passing as refusal:
                key = key_of(self._terms)
                refusals = refusals or Refusals(engine.events, key, self._patient_until)
                pause = refusals.tolerate(refusal)
                failure: errors.HoldfastError = refusal
            except errors.Dismissed:
                raise
            except errors.LockLost as loss:
                if loss.cause is errors.Cause.CLOSED:
                    raise errors.Closed("the client is closed") from None
                failure = errors.Unavailable(f"the work has not begun within the wait: {loss}")
                pause, refusals = PAUSE_SECONDS, None
            self._leave()
            if self._wait_left() <= PAUSE_SECONDS:
                raise failure
            # The last try needs time for its answer.
            pause = min(pause, self._wait_left() - PAUSE_SECONDS)
            yield Wait(engine.finished.changes, engine.finished.is_settled, pause)

    def _is_refused(self) -> bool:
        """During a drain, only the call of a running job may begin its work."""
        engine = self._engine
        is_inside = is_inside_job(engine, self._enclosing())
        return engine.stopped.is_done or (engine.is_closing and not is_inside)

    def _wait_left(self) -> float:
        return min(max(round(self._deadline - _clock.now(), 3), _LAST_MOMENT_SECONDS), self._wait)

    def _acquire(self, wait: float) -> Steps:
        ticket = Ticket(self._engine, replace(self._request, wait=wait))
        ticket.statement, ticket.enclosing = self._statement, self._enclosing
        ticket.is_once = ticket.is_starting = True
        self.attempt = self._guard(ticket)
        self._ticket = ticket
        try:
            yield from await_grant(ticket)
        except BaseException as error:
            ticket.abandon(error)
            raise

    def _start(self) -> Steps:
        ticket = self.attempt._ticket
        self._recorder = Recorder(self.attempt, self._terms)
        begin = partial(self._recorder.begin, self._earlier_tokens, self._patient_until)
        self._earlier_tokens += (ticket.token,)
        job = self._unused = self._run(begin)
        yield Wait(ticket.changes, lambda: job.is_settled() or ticket.has_ended())
        if job.is_done and job.result.verdict == Verdict.DONE:
            self._number = job.result.attempt
            return
        job.raise_error()
        # After an outage, the start may be confirmed before a renewal is. The work would then be
        # stopped at once.
        while not ticket.has_ended() and ticket.seconds_left() < self._engine.ttl() / 4:
            ticket.progress()
            yield Wait(ticket.changes, ticket.has_ended, PAUSE_SECONDS)
        # In this order, a drain either lets the work run or is seen here.
        ticket.is_starting = False
        if self._is_refused():
            # The session's thread may not have ended the hold yet.
            raise errors.Closed("the client is closed")
        ticket.check()
        ticket.progress()
        self.attempt.id = self._id
        self.attempt.number = self._number = job.result.attempt
        self.must_work = True

    def _run(self, routine: Callable[[], Routine[T]]) -> Job[T]:
        job = _RecorderJob(self._engine, routine, self.attempt._ticket.changes)
        self._replace_starting(job)
        return job

    def _replace_starting(self, job: Job[Any]) -> None:
        self._stop_starting()
        self._starting = job
        job.start()

    def _stop_starting(self) -> None:
        if self._starting:
            self._engine.withdraw(self._starting)
            self._starting = None

    def _leave(self) -> None:
        self._unused = None
        self._stop_starting()
        if self._ticket:
            self._ticket.release()
            if self._ticket.token and self._ticket.has_left():
                # In a child process, the guard of a thread also waits for the cluster.
                self.attempt._release()
            self._ticket.report_end()


def default_wait(attempts: int | None, ttl_seconds: int, pause: float = 0) -> float:
    each = _ASSUMED_WORK_SECONDS + 2 * ttl_seconds + pause
    return (attempts or DEFAULT_ATTEMPTS) * each + _ASSUMED_OUTAGE_SECONDS


def check_work(work: object, *, may_be_async: bool) -> None:
    """Refuses what a call would not run, before that costs an attempt."""
    if not callable(work) or inspect.isgeneratorfunction(work) or inspect.isasyncgenfunction(work):
        raise TypeError("work must be a function that takes the attempt, and no generator")
    if inspect.iscoroutinefunction(work) and not may_be_async:
        raise TypeError("an async function needs the client in holdfast_client.aio")


def _type_name(error: BaseException) -> str:
    """Only this is stored, because the text can have a password, as that of a command line does."""
    return f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")


def _made_loud(error: BaseException) -> BaseException:
    """An exit with 0 is no success, because handlers of TERM exit so too. It must not look so."""
    if not isinstance(error, SystemExit) or error.code not in (None, 0):
        return error
    text = (
        "the work of `once` has called sys.exit(0), so its attempt has failed and can be repeated: "
        "finished work must return (with click, pass standalone_mode=False)"
    )
    # Python prints the text of an exit only for the main thread.
    is_main = threading.current_thread() is threading.main_thread()
    loud = SystemExit(text) if is_main else RuntimeError(text)
    loud.__cause__ = error
    return loud


def _optional_seconds(name: str, value: float | None) -> float:
    if value is not None and not 0 < seconds(name, value) <= _LONGEST_SECONDS:
        raise errors.InvalidArgument(
            f"{name} must be more than 0 and at most {_LONGEST_SECONDS} seconds, "
            f"or None, not {value!r}"
        )
    return value or 0
