"""The client for asyncio. A loss cancels the work, and is then raised as `LockLost`.

    async with holdfast_client.aio.connect() as hf:
        async with hf.lock("invoice/42", wait=30) as held:
            await bill(held.token)

The session is renewed on a thread of its own, so a blocked event loop keeps its locks. Code that
does not await cannot be cancelled: it calls `held.check()`. Run blocking work with
`held.to_thread`: that of `asyncio.to_thread` would continue after the lock is released.

Errors, `Options` and the other plain types are those of `holdfast_client`.
"""

import asyncio
import inspect
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Sequence,
)
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace
from functools import partial, wraps
from math import inf
from types import TracebackType
from typing import Any, ParamSpec, Self, TypeVar, Unpack, cast

from . import _blocks, _jobs, _loop, _once, _returned
from ._base import BaseClient, BaseLock, candidacy, namer, report_unreleased
from ._blocks import Blocks
from ._cancellation import was_cancelled_only_for
from ._engine import Job
from ._errors import Busy, Closed, LockLost, StillHeld, Unavailable
from ._groups import MOST_SHARDS, RESTART_SECONDS, BaseGroup, Membership, Sharing
from ._holds import SHARED, Ask, Guard, KeyJobs, Spec, Ticket
from ._jobs import Leader, Queue
from ._keys import Values
from ._settings import Options, seconds, to_bytes, to_label, to_name, whole
from ._view import LOAD_SECONDS, BaseView, Snapshot
from ._waiting import Changes, Steps, Wait
from ._waits import await_grant
from ._watch import Follower, Update

__all__ = ["Attempt", "Client", "Connecting", "Group", "Held", "Lock", "Shard", "View", "connect"]

P = ParamSpec("P")
T = TypeVar("T")

#: Even without a grace, cancelled work has this long to clean up before it is cancelled again.
_LEAST_GRACE_SECONDS = 0.1


class _Keys(KeyJobs):
    """Keys in Holdfast. A guard's calls take effect only while it holds, or raise `StaleToken`.

    The holder of a read lock or a semaphore passes too. The client repeats a call through a
    failure of a member, and the cluster applies a write at most once. After `OutcomeUnknown`, or an
    interruption of the caller, it may have applied.
    """

    async def get(self, key: str | bytes) -> bytes | None:
        """Returns the value of a key, or None."""
        return await _run(self._get(key))

    async def put(self, key: str | bytes, value: str | bytes) -> None:
        """Writes a key."""
        await _run(self._put(key, value))

    async def delete(self, key: str | bytes) -> bool:
        """Deletes a key, and returns whether it existed."""
        return await _run(self._delete(key))

    async def compare_and_swap(
        self, key: str, expected: str | bytes | None, value: str | bytes | None
    ) -> bool:
        """Writes a key if it has the `expected` value, and returns whether. None is no key."""
        return await self.transact({key: value}, expect={key: expected})

    async def transact(self, changes: Values, *, expect: Values | None = None) -> bool:
        """Makes all `changes` at once if all keys are as in `expect`, and returns whether.

        Both map keys to values. None deletes a key, or expects that it does not exist.
        """
        return await _run(self._transact(changes, expect))


class Held(Guard, _Keys):
    """The guard of a hold. Any task may use it.

    When the hold ends, the task in its `async with` block is cancelled, and again after each
    `grace` for which it continues. The lock is released when the block is left, which then raises
    `LockLost`. Another exception, or a cancellation from elsewhere such as `asyncio.timeout`, takes
    precedence. Entering does not suspend. Leaving does only for a lock that was taken by a try,
    whose release it awaits for at most 3 s.
    """

    #: The task in the block, its `cancelling()` at the start, and how often we have cancelled it.
    _task: asyncio.Task[Any] | None = None
    _cancelling = _cancellations = 0
    #: The part of `cancelling()` that was delivered before our first cancellation.
    _delivered = 0
    _repetition: asyncio.TimerHandle | None = None
    _deadline: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> Self:
        if self._task is not None:
            raise RuntimeError("this guard is already in an `async with` block")
        self._task = task = _current_task()
        self._cancelling = self._delivered = task.cancelling()
        self._listener = partial(self._wake_if_ended, task.get_loop())
        self._ticket.keeper = None
        _blocks.note_entered(task, self._ticket)
        self._ticket.changes.listeners.add(self._listener)
        if not self.valid:
            await self.__aexit__(None, None, None)
            self.check()
        self._set_deadline()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        task, self._task = self._task, None
        self._ticket.changes.listeners.discard(self._listener)
        was_lost = self._release()
        for timer in filter(None, (self._repetition, self._deadline)):
            timer.cancel()
        is_ours = False
        while task and self._cancellations:
            self._cancellations -= 1
            is_ours = self._is_own_cancellation(error, others=task.uncancel())
        if not isinstance(error, GeneratorExit):
            await _take(self._linger())
        if (was_lost and error is None) or is_ours:
            self._ticket.raise_error()

    def _is_own_cancellation(self, error: BaseException | None, others: int) -> bool:
        if not isinstance(error, asyncio.CancelledError):
            return False
        if others <= self._cancelling:
            return True
        return others <= self._delivered and was_cancelled_only_for(self._ticket.error, error)

    def _set_deadline(self) -> None:
        """The block's own loop ends it in time, even if the session's thread cannot run."""
        left = self._ticket.seconds_left()
        self._deadline = asyncio.get_running_loop().call_later(left, self._check_deadline)

    def _check_deadline(self) -> None:
        if self._ticket.has_ended():
            self._cancel_if_ended()
        else:
            self._set_deadline()

    def _wake_if_ended(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._ticket.error and not self._cancellations:
            _call_soon(loop, self._cancel_if_ended)

    def _cancel_if_ended(self) -> None:
        if self._task and not self._cancellations:
            # A cancellation that is still undelivered would arrive with our message.
            if not getattr(self._task, "_must_cancel", True):
                self._delivered = self._task.cancelling()
            self._cancel()

    def _cancel(self) -> None:
        if self._task and not self._ticket.is_released and self._task.cancel(self._ticket.error):
            self._cancellations += 1
            grace = max(self._ticket.engine.grace(), _LEAST_GRACE_SECONDS)
            self._repetition = self._task.get_loop().call_later(grace, self._cancel)

    async def lost(self) -> None:
        """Returns when the hold has ended. For a guard from `acquire()`, which cancels nothing."""
        ticket = self._ticket
        while not ticket.has_ended():
            await _wait(ticket.changes, ticket.has_ended, ticket.seconds_left())

    async def wait_asked(self, timeout: float | None = None) -> Ask | None:
        """Returns `asked` as soon as it is set, the hold has ended, or the time is over."""
        await _wait(self._ticket.changes, self._has_ask_or_ended, seconds("timeout", timeout))
        return self.asked

    async def wait_released(self) -> None:
        """After the release, waits until other processes can find the lock free.

        Raises `Unavailable` after the client's `timeout`.
        """
        if self._ticket.is_released:
            await _wait(self._ticket.changes, self._ticket.has_left)
        await _take(self._await_release())

    async def to_thread(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `asyncio.to_thread`, but the lock is not released before `function` has returned.

        A thread cannot be cancelled, so long work calls `check()` between its steps.
        """
        ticket = self._ticket

        def run() -> T:
            ticket.pins.add(run)
            try:
                ticket.check()
                return function(*args, **kwargs)
            finally:
                ticket.pins.discard(run)
                ticket.sweep()

        return await asyncio.to_thread(run)

    async def proclaim(self, value: str | bytes) -> None:
        """Changes the value that observers see. Only an exclusive holder can. Fenced like `put`."""
        await _run(self._proclaim(value))

    async def downgrade(self, name: str | None = None) -> None:
        """Turns the lock into a read lock with the same token. Finish all writes before.

        Of several locks, `name` chooses one; the default is the first.
        """
        await self.relax(SHARED, name=name)

    async def relax(self, limit: int, *, weight: int = 1, name: str | None = None) -> None:
        """Raises the limit or lowers the weight of a hold, which keeps its token."""
        await _take(self._relax(name, limit, weight))


class Shard(Held):
    """The guard of the shard `number`. It ends when the shard moves to another member."""

    number: int


class Attempt(Held, _once.BaseAttempt):
    """The guard of the work of `once`.

    Attributes:
        id: The same in each attempt. Pass it on, so that other systems recognize a repetition.
        number: The count of all callers' attempts for this id, from 1.
    """


class _WorkScope(Held):
    """Cancels its block like any guard, but leaves the lock held for the record of the result."""

    def _release(self) -> bool:
        return self._ticket.has_ended()


class Lock(BaseLock):
    """A request for locks. Each `async with` statement acquires it again, and yields a `Held`.

    Tasks may share the object, and then exclude each other as processes do.
    """

    _client: "Client"

    def __init__(self, client: "Client", request: Spec) -> None:
        super().__init__(client, request)
        self._blocks: Blocks[Held] = Blocks()

    async def __aenter__(self) -> Held:
        task = _current_task()
        self._blocks.check_free(task, self._spec)
        held = await (await self.acquire()).__aenter__()
        self._blocks.push(task, held)
        return held

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        task = None
        # A coroutine that is collected after its loop has ended has no task.
        with suppress(RuntimeError):
            task = asyncio.current_task()
        await self._blocks.pop(task).__aexit__(kind, error, traceback)

    async def acquire(self) -> Held:
        """Waits for the grant. It is held until `release()`, a loss, or the end of the process.

        A loss cancels work only inside `async with held`. Raises `Busy` after `wait`, or
        `Unavailable` if no member has taken the request by then. After any exception, also a
        cancellation, the request has left the queue. Limit the time by `wait` or
        `asyncio.timeout`: `asyncio.wait_for` can drop a guard that arrives with a cancellation.
        """
        return await _acquire(self._client, self._spec)

    async def try_acquire(self) -> Held | None:
        """Acquires only if that needs no waiting, and otherwise returns None."""
        try:
            return await _acquire(self._client, replace(self._spec, wait=0))
        except Busy:
            return None


class Group(BaseGroup):
    """This process as a member of a group; see `Client.group`.

    `async for` yields `members` now and after each change.
    """

    async def __aiter__(self) -> AsyncIterator[tuple[str, ...]]:
        membership, seen = self._membership, None
        while True:
            await _wait_and_yield(membership.changes, partial(membership.has_news, seen))
            membership.check()
            if (members := self.members) != seen:
                yield (seen := members)


class View(BaseView):
    """The newest state of the keys with a prefix; see `Client.view`. Any thread may read it.

    `async for` gets the newest snapshot, now and after changes, until the view is closed.
    """

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        await _take(self._load())
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    async def __aiter__(self) -> AsyncIterator[Snapshot]:
        snapshot = None
        with suppress(Closed):
            while True:
                snapshot = await self.next(snapshot)
                yield snapshot

    async def next(self, after: Snapshot | None, timeout: float | None = None) -> Snapshot:
        """Returns the newest snapshot once that is not `after`, or when `timeout` is over.

        Raises `Closed` if the view or its client is closed.
        """
        mirror, limit = self._mirror(), seconds("timeout", timeout)
        # A loop that always finds news must still let other tasks run.
        await asyncio.sleep(0)
        await _wait(mirror.changes, partial(mirror.has_other, after), limit)
        mirror.raise_error()
        return mirror.snapshot()


class Client(BaseClient[Lock], _Keys):
    """A client for all tasks and event loops of a process, with one session for all their locks.

    The arguments are those of `holdfast_client.connect`, but `Client(...)` connects only on first
    use. A fork is handled as by `holdfast_client.Client`.
    """

    _lock_type = Lock

    async def __aenter__(self) -> Self:
        self._reopen()
        return self

    async def __aexit__(self, *exception: object) -> None:
        try:
            await self.close()
        except Unavailable as error:
            report_unreleased(error)
        except StillHeld:
            if not any(exception):
                raise

    async def list(self, prefix: str | bytes) -> dict[str, bytes]:
        """Returns all keys with this prefix in order, with their values at one revision."""
        return (await _run(self._list(prefix)))[1]

    async def delete_prefix(self, prefix: str | bytes, *, force: bool = False) -> int:
        """Deletes all keys with this prefix, which must not be empty, and returns their number.

        Raises `Refused` if they include a lock or a record of `once`, and `Unsupported` if the
        cluster version is below 6. With `force`, such locks are lost and such jobs can run
        again.
        """
        return await _run(self._delete_prefix(prefix, force))

    async def publish(self, key: str | bytes, value: str | bytes) -> None:
        """Writes a key that lives as long as this client, such as the address of a service.

        This overwrites the key. The client restores it whenever it is missing, but leaves the
        value of another writer. Deleting or overwriting it through this client ends that.
        """
        await _run(self._publish(key, value))

    async def queue(self, name: str) -> Queue:
        """Returns who holds a lock, a semaphore or an election, and who waits."""
        return await _run(self._queue(name))

    async def members(self, group: str) -> tuple[str, ...]:
        """Returns the sorted ids of a group's members and workers, without joining it."""
        return await _run(self._members(group))

    def current(self) -> Held:
        """Returns a guard of the innermost block or decorated function around the caller."""
        return Held(_blocks.innermost(self._engine()), self)

    def locked(
        self, name: str, *, wait: float | None = None, label: str | None = None
    ) -> Callable[[Callable[P, Awaitable[T]]], Callable[P, Coroutine[Any, Any, T]]]:
        """Returns a decorator that runs each call of an async function under an exclusive lock.

        `name` and `label` may refer to its arguments, as in "invoice/{number}". `current()` returns
        the guard.
        """

        def decorate(function: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
            name_for = namer(name, function)
            label_for = namer(label, function) if label else None

            @wraps(function)
            async def run(*args: P.args, **kwargs: P.kwargs) -> T:
                text = label_for(*args, **kwargs) if label_for else None
                async with self.lock(name_for(*args, **kwargs), wait=wait, label=text):
                    return await function(*args, **kwargs)

            return run

        return decorate

    def view(self, prefix: str | bytes, *, wait: float | None = LOAD_SECONDS) -> View:
        """Returns a view of the keys with this prefix, which follows them in the background.

        `await` loads it, and so does each `async with`, which also closes it. Loading raises a
        refusal at once, and `Unavailable` with the cause after `wait` seconds.
        """
        return View(self, prefix, wait)

    async def watch(self, prefix: str | bytes) -> AsyncGenerator[Update, None]:
        """Yields an `Update` with the keys that have this prefix, now and after each change.

        It continues through outages, compactions and restores.
        """
        job = Follower(self._engine(), to_bytes("prefix", prefix))
        try:
            job.start()
            while True:
                await _wait_and_yield(job.changes, job.has_news)
                yield job.take()
        finally:
            job.engine.withdraw(job)

    async def once(
        self,
        name: str,
        id: str,
        work: Callable[[Attempt], Awaitable[T]],
        *,
        attempts: int | None = _once.DEFAULT_ATTEMPTS,
        wait: float | None = None,
        retention: float | None = None,
        retry_pause: float | None = None,
        label: str | None = None,
    ) -> _once.Done[T]:
        """Like `holdfast_client.Client.once`, for an async function.

        The work runs in a task of its own, with a copy of the caller's context. A loss, the end of
        a drain, or a cancellation of the caller cancels it. It is then no success even if it
        returns, and this call makes no further attempt.

        A cancellation after the work has ended is raised when the result is recorded. A second one
        is raised at once, and the client continues to record in the background.
        """
        _once.check_work(work, may_be_async=True)
        guard = partial(Attempt, client=self)
        options = attempts, wait, retention, retry_pause, label
        with _once.Call(self._engine(), guard, name, id, *options) as call:
            try:
                return await _make_attempts(self, call, work)
            except BaseException as error:
                taking_back = call.take_back()
                if not isinstance(error, GeneratorExit):
                    await _wait(*taking_back)
                raise

    async def lead(
        self,
        name: str,
        work: Callable[[Held], Awaitable[T]],
        *,
        value: str | bytes = b"",
        label: str | None = None,
    ) -> T:
        """Campaigns in an election, and runs `work` in each term that this process wins.

        When a term is lost or another client asks for it, the work is cancelled, and this
        campaigns again. So it does if the work fails with or from `Unavailable`. After any other
        end of the work, this resigns and passes the result on. `value` is what observers see,
        and `label` is as in `lock`.
        """
        request = candidacy(name, value, label)
        while True:
            try:
                term = await _acquire(self, request)
            except LockLost:
                continue
            if results := await _serve(term, partial(work, term)):
                return results[0]
            await _wait(term._ticket.changes, term._ticket.has_left)

    async def observe(self, name: str) -> AsyncGenerator[Leader | None, None]:
        """Yields the `Leader` of an election, or None, now and after each change."""
        job = _jobs.Leaders(self._engine(), to_name("name", name))
        try:
            job.start()
            while True:
                await _wait_and_yield(job.changes, job.has_news)
                yield job.take()
        finally:
            job.engine.withdraw(job)

    @asynccontextmanager
    async def group(self, name: str, *, member: str | None = None) -> AsyncIterator[Group]:
        """Joins a group for an `async with` block, and joins again after each loss of the session.

        `member` is the id that others see, of 1 to 1,024 bytes. The default is unique. The
        workers of `shards` are a group apart, which only `members` shows.
        """
        membership = Membership(self._engine(), name, member)
        try:
            membership.join()
            await _wait(membership.changes, membership.is_answered, self._settings.timeout)
            membership.check_joined()
            yield Group(membership)
        finally:
            membership.leave()

    async def shards(
        self,
        group: str,
        work: Callable[[Shard], Awaitable[object]],
        *,
        count: int,
        member: str | None = None,
        label: str | None = None,
    ) -> None:
        """Divides the shards 0 to `count` - 1 among the living members of a group, until cancelled.

        `work` runs in a task for each shard of this member, and is cancelled when the shard
        moves. Work that returns earlier, or fails with or from `Unavailable`, runs again after a
        second. Any other exception stops all shards, and is raised here; several are a group.

        A shard has one owner at a time. The shares differ by at most one, and few shards move when
        a member comes or goes. All must pass the same `count`, and each its own id, by default a
        unique one. Raises `Unsupported` if the cluster is older than 0.10.0. `label` is as in
        `lock`.
        """
        sharing = Sharing(
            self._engine(), group, member, whole("count", count, MOST_SHARDS), to_label(label)
        )

        async def work_and_pause(shard: Shard) -> None:
            shard._ticket.report_grant()
            await work(shard)
            await _wait(shard._ticket.changes, shard._ticket.has_ended, RESTART_SECONDS)

        try:
            async with asyncio.TaskGroup() as workers:
                sharing.join()
                while True:
                    await asyncio.sleep(0)
                    await _wait(sharing.changes, sharing.has_news, RESTART_SECONDS)
                    for number, ticket in sharing.take().items():
                        shard = Shard(ticket, self)
                        shard.number = number
                        workers.create_task(_serve(shard, partial(work_and_pause, shard)))
        except ExceptionGroup as failures:
            if len(failures.exceptions) > 1:
                raise
            failure = failures.exceptions[0]
        finally:
            sharing.stop()
            for ticket in sharing.working.values():
                ticket.abandon()
        raise failure

    async def close(self, *, drain: float | None = None) -> None:
        """Lets running work of `once` finish for up to 7 s, stops all work, and ends the session.

        With `drain`, all work that runs under a lock or `once` has so many seconds instead, and 0
        stops it at once. Such work can still take locks meanwhile. Waits, terms, shards and groups
        end at once, and other requests raise `Closed`. Call it outside such work.

        After the drain, all holds end with `LockLost`. This releases what this task has from
        `acquire()`. Other holds stay until their work has returned, for which this waits `grace`
        and five seconds. Then it raises `StillHeld`, and the rest happens in the background, as it
        does if this is cancelled. If no member ends the session, its locks stay for the TTL. That
        raises `Unavailable` if the client held a lock when the close began, and is otherwise only
        logged.
        """
        await _take(self._close(_current_task(), drain))


class Connecting:
    """The result of `connect`. `await` returns the client; `async with` also closes it."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def __await__(self) -> Generator[Any, None, Client]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Client:
        try:
            await _run(self._client._connect())
        except BaseException:
            self._client._engine().shut_down()
            raise
        return self._client

    async def __aexit__(self, *exception: object) -> None:
        await self._client.__aexit__(*exception)


def connect(endpoints: str | Sequence[str] | None = None, **options: Unpack[Options]) -> Connecting:
    """Like `holdfast_client.connect`, for `async with connect() as hf` or `await connect()`."""
    return Connecting(Client(endpoints, **options))


async def _make_attempts(
    client: Client, call: _once.Call[Attempt], work: Callable[[Attempt], Awaitable[T]]
) -> _once.Done[T]:
    caller = _current_task()
    value: T | None = None
    recording: Wait | None = None

    async def attempt(cancelling: int) -> None:
        """Timeouts and groups in the work cancel this task, so each cancellation of the caller is
        a stop. The caller waits for this, and so passes it on.
        """
        nonlocal value, recording
        _blocks.take_over(caller, _current_task())
        try:
            async with _WorkScope(call.attempt._ticket, client):
                returned = work(call.enter_work())
                # A plain function has done its work already, and an error here would repeat it.
                value = await returned if inspect.isawaitable(returned) else cast(T, returned)
                await _returned.complete_async(value, call.attempt.to_thread)
            if caller.cancelling() > cancelling:
                raise asyncio.CancelledError
        # The caller raises it, because an exit of this task would end the whole loop.
        except BaseException as error:
            recording = call.finish(error, was_cancelled=caller.cancelling() > cancelling)
        else:
            recording = call.finish(None)

    while True:
        await _take(call.begin(caller))
        if not call.must_work:
            return call.done()
        value = recording = None
        try:
            await asyncio.create_task(attempt(caller.cancelling()), name=caller.get_name())
            assert recording
            await _wait(*recording)
        except asyncio.CancelledError:
            if recording and not call.was_stopped:
                await _wait(*recording)
            raise
        if not call.tries_again():
            return call.done(value)


async def _acquire(client: Client, request: Spec) -> Held:
    ticket = Ticket(client._engine(), request)
    ticket.enclosing = _blocks.own_holds()
    _blocks.refuse_deadlock(asyncio.current_task(), ticket.engine, request)
    try:
        await _take(await_grant(ticket))
        ticket.keeper = asyncio.current_task()
        _blocks.note_acquired(ticket)
        return Held(ticket, client)
    except BaseException as error:
        ticket.abandon(error)
        raise


async def _serve(held: Held, work: Callable[[], Awaitable[T]]) -> list[T]:
    """Runs `work` under a hold. Returns its result in a list, or none after a loss or an outage."""
    ticket = held._ticket
    try:
        async with held:
            try:
                return [await work()]
            except Exception as error:
                if not ticket.outlasts(error):
                    raise
            await _wait(ticket.changes, ticket.has_ended, RESTART_SECONDS)
    except Exception as error:
        if not ticket.only_reports_end(error):
            raise
    return []


async def _take(steps: Steps) -> None:
    with closing(steps):
        for step in steps:
            await _wait(*step)


async def _run(job: Job[T]) -> T:
    try:
        job.start()
        await _wait(job.changes, job.is_settled)
        if not job.is_done:
            job.raise_error()
        return job.result
    finally:
        job.engine.withdraw(job)


async def _wait(changes: Changes, is_ready: Callable[[], bool], timeout: float = inf) -> None:
    """Waits until `is_ready()`, or for `timeout` seconds."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    while not is_ready() and loop.time() < deadline:
        woken = loop.create_future()
        listener = partial(_call_soon, loop, _wake, woken)
        timer = loop.call_at(deadline, _wake, woken) if deadline < inf else None
        try:
            changes.listeners.add(listener)
            if not is_ready():
                await woken
        finally:
            changes.listeners.discard(listener)
            if timer:
                timer.cancel()


def _wake(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        woken.set_result(None)


async def _wait_and_yield(changes: Changes, is_ready: Callable[[], bool]) -> None:
    """Always suspends, because a loop over a backlog could otherwise not be cancelled."""
    await asyncio.sleep(0)
    await _wait(changes, is_ready)


def _call_soon(loop: asyncio.AbstractEventLoop, call: Callable[..., object], *args: object) -> None:
    # Each wake gives up the GIL, so one for each of many tasks would delay the next renewal.
    if engine_loop := _loop.running():
        engine_loop.batch(loop.call_soon_threadsafe, partial(call, *args))
        return
    # A closed loop has no task left to wake.
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(call, *args)


def _current_task() -> asyncio.Task[Any]:
    if (task := asyncio.current_task()) is None:
        raise RuntimeError("this must be called in a task")
    return task
