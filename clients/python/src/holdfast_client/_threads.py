"""The client for threads. A thread cannot be cancelled, so its work checks the guard."""

import inspect
import logging
import multiprocessing
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial, wraps
from traceback import walk_stack
from types import TracebackType
from typing import Any, ParamSpec, Self, TypeVar, Unpack

from . import _blocks, _hosts, _jobs, _once, _returned
from . import _machine as machine
from ._base import BaseClient, BaseLock, candidacy, namer, report_unreleased
from ._blocks import Blocks
from ._engine import Job, Pending
from ._errors import Busy, Cancelled, Closed, LockLost, StillHeld, Unavailable
from ._groups import MOST_SHARDS, RESTART_SECONDS, BaseGroup, Membership, Sharing
from ._holds import SHARED, Ask, Guard, KeyJobs, Spec, Ticket
from ._jobs import Leader, Queue
from ._keys import Values
from ._settings import Options, seconds, to_bytes, to_label, to_name, whole
from ._view import LOAD_SECONDS, BaseView, Snapshot
from ._waiting import Steps, block
from ._waits import await_grant
from ._watch import Follower, Update

P = ParamSpec("P")
T = TypeVar("T")
H = TypeVar("H", bound="Held")

_IMPORTING_PID = os.getpid()


class _Keys(KeyJobs):
    """Keys in Holdfast. A guard's calls take effect only while it holds, or raise `StaleToken`.

    The holder of a read lock or a semaphore passes too. The client repeats a call through a
    failure of a member, and the cluster applies a write at most once. After `OutcomeUnknown`, or an
    interruption of the caller, it may have applied.
    """

    def get(self, key: str | bytes) -> bytes | None:
        """Returns the value of a key, or None."""
        return _run(self._get(key))

    def put(self, key: str | bytes, value: str | bytes) -> None:
        """Writes a key."""
        _run(self._put(key, value))

    def delete(self, key: str | bytes) -> bool:
        """Deletes a key, and returns whether it existed."""
        return _run(self._delete(key))

    def compare_and_swap(
        self, key: str, expected: str | bytes | None, value: str | bytes | None
    ) -> bool:
        """Writes a key if it has the `expected` value, and returns whether. None is no key."""
        return self.transact({key: value}, expect={key: expected})

    def transact(self, changes: Values, *, expect: Values | None = None) -> bool:
        """Makes all `changes` at once if all keys are as in `expect`, and returns whether.

        Both map keys to values. None deletes a key, or expects that it does not exist.
        """
        return _run(self._transact(changes, expect))


class Held(Guard, _Keys):
    """The guard of a hold. Any thread may use it.

    Long work calls `check()` or `sleep()` between its steps. After a loss it has the client's
    `grace` to stop, and the lock is not released until it has. Leaving a `with` block releases,
    and raises `LockLost` if the hold has ended before and no other exception is on its way.
    """

    def __enter__(self) -> Self:
        ticket = self._ticket
        ticket.keeper, ticket.statement = None, _blocks.take_statement(self) or ticket.statement
        _blocks.note_entered(threading.current_thread(), ticket)
        return self

    @_blocks.watched
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._release() and error is None:
            self._ticket.raise_error()

    def sleep(self, duration: float | None = None) -> bool:
        """Sleeps, by default indefinitely, but returns False as soon as the hold ends."""
        block(self._ticket.changes, self._ticket.has_ended, seconds("duration", duration))
        return self.valid

    def wait_asked(self, timeout: float | None = None) -> Ask | None:
        """Returns `asked` as soon as it is set, the hold has ended, or the time is over."""
        block(self._ticket.changes, self._has_ask_or_ended, seconds("timeout", timeout))
        return self.asked

    def wait_released(self) -> None:
        """After the release, waits until other processes can find the lock free.

        Raises `Unavailable` after the client's `timeout`.
        """
        _take(self._await_release())

    def proclaim(self, value: str | bytes) -> None:
        """Changes the value that observers see. Only an exclusive holder can. Fenced like `put`."""
        _run(self._proclaim(value))

    def downgrade(self, name: str | None = None) -> None:
        """Turns the lock into a read lock with the same token. Finish all writes before.

        Of several locks, `name` chooses one; the default is the first.
        """
        self.relax(SHARED, name=name)

    def relax(self, limit: int, *, weight: int = 1, name: str | None = None) -> None:
        """Raises the limit or lowers the weight of a hold, which keeps its token."""
        _take(self._relax(name, limit, weight))

    def _release(self) -> bool:
        was_lost = super()._release()
        is_child = os.getpid() != _IMPORTING_PID or multiprocessing.parent_process() is not None
        # Such a process often ends without exit handlers, which would leave the lock held.
        _take(self._linger(machine.CLOSE_SECONDS if is_child else 0))
        return was_lost


class Term(Held):
    """One period of leadership. Its `with` block swallows the `LockLost` of its own end.

    It also swallows and logs `Unavailable`, so that the loop outlasts an outage. Both may be the
    `__cause__` of another error.
    """

    def __exit__(  # type: ignore[override]
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        try:
            if is_outage := self._ticket.outlasts(error):
                self.sleep(RESTART_SECONDS)
        finally:
            self._release()
        return is_outage or self._ticket.only_reports_end(error)


class Shard(Term):
    """The guard of the shard `number`. It ends when the shard moves to another member."""

    number: int


class Attempt(Held, _once.BaseAttempt):
    """The guard of the work of `once`.

    Attributes:
        id: The same in each attempt. Pass it on, so that other systems recognize a repetition.
        number: The count of all callers' attempts for this id, from 1.
    """


class _Cancellable:
    def __init__(self) -> None:
        self._active: set[Pending] = set()
        self._is_cancelled = False

    def cancel(self) -> None:
        """Ends the present and later waits and holds of this object.

        It does not block, and is meant for another thread or a signal handler. A hold becomes
        invalid, and is released when its work has returned.
        """
        self._is_cancelled = True
        for pending in self._active.copy():
            pending.resolve(Cancelled("cancel() was called"))

    def _track(self, pending: Pending) -> None:
        self._active.difference_update([old for old in self._active.copy() if old.error])
        self._active.add(pending)
        if self._is_cancelled:
            self.cancel()

    def _follow(self, job: _jobs.Leaders | Follower) -> Iterator[Any]:
        try:
            self._track(job)
            job.start()
            while True:
                block(job.changes, job.has_news)
                yield job.take()
        except Cancelled:
            return
        finally:
            self._active.discard(job)
            job.engine.withdraw(job)

    def _acquire(
        self,
        client: "Client",
        request: Spec,
        kind: type[H],
        statement: Callable[[], object] | None = None,
    ) -> H:
        ticket = Ticket(client._engine(), request)
        ticket.statement, ticket.enclosing = statement, _blocks.own_holds()
        _blocks.refuse_deadlock(ticket.thread, ticket.engine, request)
        try:
            self._track(ticket)
            ticket.raise_error()
            _take(await_grant(ticket))
            ticket.keeper = ticket.thread
            _blocks.note_acquired(ticket)
            return kind(ticket, client)
        except BaseException as error:
            ticket.abandon(error)
            raise


class Lock(BaseLock, _Cancellable):
    """A request for locks. Each `with` statement acquires it again, and yields a `Held`.

    Threads may share the object, and then exclude each other as processes do.
    """

    _client: "Client"

    def __init__(self, client: "Client", request: Spec) -> None:
        BaseLock.__init__(self, client, request)
        _Cancellable.__init__(self)
        self._blocks: Blocks[Held] = Blocks()

    def __enter__(self) -> Held:
        thread, statement = threading.current_thread(), _blocks.take_statement(self)
        self._blocks.check_free(thread, self._spec)
        held = self._acquire(self._client, self._spec, Held, statement)
        try:
            self._blocks.push(thread, held)
            return held.__enter__()
        except BaseException:
            held._release()
            raise

    @_blocks.watched
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._blocks.pop(threading.current_thread()).__exit__(kind, error, traceback)

    def acquire(self) -> Held:
        """Waits for the grant. It is held until `release()`, a loss, or the end of the process.

        Raises `Busy` after `wait`, or `Unavailable` if no member has taken the request by then.
        After any exception, also KeyboardInterrupt, the request has left the queue.
        """
        return self._acquire(self._client, self._spec, Held)

    def try_acquire(self) -> Held | None:
        """Acquires only if that needs no waiting, and otherwise returns None."""
        try:
            return self._acquire(self._client, replace(self._spec, wait=0), Held)
        except Busy:
            return None


class Campaign(_Cancellable):
    """The terms of one candidate; see `Client.lead`. The loop ends after `cancel()`."""

    def __init__(self, client: "Client", request: Spec) -> None:
        super().__init__()
        self._client, self._spec = client, request

    def __iter__(self) -> Iterator[Term]:
        while True:
            try:
                term = self._acquire(self._client, self._spec, Term)
            except LockLost:
                continue
            except Cancelled:
                return
            try:
                yield term.__enter__()
            finally:
                term._release()


class Observer(_Cancellable):
    """The leaders of an election; see `Client.observe`. The loop ends after `cancel()`."""

    def __init__(self, client: "Client", name: bytes) -> None:
        super().__init__()
        self._client, self._name = client, name

    def __iter__(self) -> Iterator[Leader | None]:
        return self._follow(_jobs.Leaders(self._client._engine(), self._name))


class Watch(_Cancellable):
    """The states of the keys with a prefix; see `Client.watch`. The loop ends after `cancel()`."""

    def __init__(self, client: "Client", prefix: bytes) -> None:
        super().__init__()
        self._client, self._prefix = client, prefix
        #: Set by `next()`, so that a loop continues after it. Otherwise each loop starts anew.
        self._updates: Iterator[Update] | None = None

    def __iter__(self) -> Iterator[Update]:
        return self._updates or self._follow(Follower(self._client._engine(), self._prefix))

    def __next__(self) -> Update:
        self._updates = self.__iter__()
        return next(self._updates)


class View(BaseView):
    """The newest state of the keys with a prefix; see `Client.view`. Any thread may use it.

    A loop over it gets the newest snapshot, now and after changes, until it is closed.
    """

    def __enter__(self) -> Self:
        _take(self._load())
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Snapshot]:
        snapshot = None
        with suppress(Closed):
            while True:
                snapshot = self.next(snapshot)
                yield snapshot

    def next(self, after: Snapshot | None, timeout: float | None = None) -> Snapshot:
        """Returns the newest snapshot once that is not `after`, or when `timeout` is over.

        Raises `Closed` if the view or its client is closed.
        """
        mirror, limit = self._mirror(), seconds("timeout", timeout)
        block(mirror.changes, partial(mirror.has_other, after), limit)
        mirror.raise_error()
        return mirror.snapshot()


class Group(BaseGroup):
    """This process as a member of a group; see `Client.group`.

    Iterating yields `members` now and after each change, until `cancel()`.
    """

    def cancel(self) -> None:
        """Ends the iteration, from another thread or a signal handler."""
        self._membership.view.resolve(Cancelled("cancel() was called"))

    def __iter__(self) -> Iterator[tuple[str, ...]]:
        membership, seen = self._membership, None
        while True:
            block(membership.changes, partial(membership.has_news, seen))
            try:
                membership.check()
            except Cancelled:
                return
            if (members := self.members) != seen:
                yield (seen := members)


class Shards(_Cancellable):
    """This process's share of some work; see `Client.shards`."""

    def __init__(
        self, client: "Client", group: str, count: int, member: str | None, label: str = ""
    ) -> None:
        super().__init__()
        self._client, self._group, self._count, self._member = client, group, count, member
        self._label = label

    def run(self, work: Callable[[Shard], object]) -> None:
        """Runs `work` on a thread for each shard of this member, until `cancel()`.

        The work must return when its guard is no longer valid; only then can the shard move.
        Work that returns earlier, or fails with or from `Unavailable`, runs again after a second.
        Any other exception stops all shards, and is raised here once all work has returned.
        """
        sharing = Sharing(
            self._client._engine(), self._group, self._member, self._count, self._label
        )
        workers: dict[int, threading.Thread] = {}
        failures: list[BaseException] = []

        def serve(number: int, ticket: Ticket) -> None:
            shard = Shard(ticket, self._client)
            shard.number, ticket.thread = number, threading.current_thread()
            try:
                with shard:
                    shard.check()
                    ticket.report_grant()
                    work(shard)
                    shard.sleep(RESTART_SECONDS)
            except BaseException as error:
                failures.append(error)
                sharing.view.resolve(Cancelled("the work of a shard has failed"))

        try:
            self._track(sharing.view)
            sharing.join()
            while True:
                block(sharing.changes, sharing.has_news, RESTART_SECONDS)
                for number, ticket in sharing.take().items():
                    name = f"{self._group}/shard-{number}"
                    workers[number] = threading.Thread(None, serve, name, (number, ticket))
                    try:
                        workers[number].start()
                    except RuntimeError as error:
                        text = f"cannot start the work of {name!r} yet: {error}"
                        ticket.engine.events.emit(logging.WARNING, "no_thread", text, lock=name)
                        ticket.abandon(error)
                        block(sharing.changes, sharing.has_ended, RESTART_SECONDS)
        except Cancelled:
            pass
        finally:
            sharing.stop()
            for worker in workers.values():
                if worker.is_alive():
                    worker.join()
            for ticket in sharing.working.values():
                ticket.abandon()
        if failures:
            raise failures[0]


class Client(BaseClient[Lock], _Keys):
    """A client for all threads of a process, with one session for all their locks.

    The arguments are those of `connect`, but `Client(...)` connects only on first use. A thread
    of the client renews the session and changes to another member when one fails.

    In a forked child the parent's guards are invalid, and the client opens a session of its own.
    """

    _lock_type = Lock

    def __enter__(self) -> Self:
        self._reopen()
        return self

    def __exit__(self, *exception: object) -> None:
        try:
            self.close()
        except Unavailable as error:
            report_unreleased(error)
        except StillHeld:
            if not any(exception):
                raise

    def list(self, prefix: str | bytes) -> dict[str, bytes]:
        """Returns all keys with this prefix in order, with their values at one revision."""
        return _run(self._list(prefix))[1]

    def delete_prefix(self, prefix: str | bytes, *, force: bool = False) -> int:
        """Deletes all keys with this prefix, which must not be empty, and returns their number.

        Raises `Refused` if they include a lock or a record of `once`, and `Unsupported` if the
        cluster version is below 6. With `force`, such locks are lost and such jobs can run
        again.
        """
        return _run(self._delete_prefix(prefix, force))

    def publish(self, key: str | bytes, value: str | bytes) -> None:
        """Writes a key that lives as long as this client, such as the address of a service.

        This overwrites the key. The client checks it every 3 s, and restores it if it is missing,
        but leaves the value of another writer. Deleting or overwriting it through this client
        ends that.
        """
        _run(self._publish(key, value))

    def queue(self, name: str) -> Queue:
        """Returns who holds a lock, a semaphore or an election, and who waits."""
        return _run(self._queue(name))

    def members(self, group: str) -> tuple[str, ...]:
        """Returns the sorted ids of a group's members and workers, without joining it."""
        return _run(self._members(group))

    def current(self) -> Held:
        """Returns a guard of the innermost block or decorated function around the caller."""
        return Held(_blocks.innermost(self._engine()), self)

    def locked(
        self, name: str, *, wait: float | None = None, label: str | None = None
    ) -> Callable[[Callable[P, T]], Callable[P, T]]:
        """Returns a decorator that runs each call of a function under an exclusive lock.

        `name` and `label` may refer to its arguments, as in "invoice/{number}". `current()` returns
        the guard.
        """

        def decorate(function: Callable[P, T]) -> Callable[P, T]:
            if inspect.iscoroutinefunction(function):
                raise TypeError("an async function needs the client in holdfast_client.aio")
            name_for = namer(name, function)
            label_for = namer(label, function) if label else None

            @wraps(function)
            def run(*args: P.args, **kwargs: P.kwargs) -> T:
                text = label_for(*args, **kwargs) if label_for else None
                with self.lock(name_for(*args, **kwargs), wait=wait, label=text):
                    return function(*args, **kwargs)

            return run

        return decorate

    def view(self, prefix: str | bytes, *, wait: float | None = LOAD_SECONDS) -> View:
        """Loads the keys with this prefix, and follows them in the background until it is closed.

        Raises a refusal at once, and `Unavailable` with the cause after `wait` seconds.
        """
        return View(self, prefix, wait).__enter__()

    def watch(self, prefix: str | bytes) -> Watch:
        """Yields an `Update` with the keys that have this prefix, now and after each change.

        It continues through outages, compactions and restores.
        """
        return Watch(self, to_bytes("prefix", prefix))

    def once(
        self,
        name: str,
        id: str,
        work: Callable[[Attempt], T],
        *,
        attempts: int | None = _once.DEFAULT_ATTEMPTS,
        wait: float | None = None,
        retention: float | None = None,
        retry_pause: float | None = None,
        label: str | None = None,
    ) -> _once.Done[T]:
        """Waits for the lock `name`, and runs `work` unless `id` has succeeded in any process.

            hf.once("billing/nightly", "2026-12-28", lambda attempt: report(attempt.id))

        This returns only if a success is recorded, in the key `NAME.once/ID`. An attempt fails if
        the work raises or exits, or the hold ends before the work returns. The exception is passed
        on, and the next caller makes the next attempt. `sys.exit(0)` becomes an exit with an error.
        The call waits for each future, process and thread that the work returns, also inside a
        standard collection. Their failure is that of the work, as is the exit code of a returned
        `subprocess.run`. Work that returns only a generator or a lazy `map` fails with `TypeError`.

        The result is offered until the cluster accepts or fences it, also after an interruption of
        the caller. After `Unrecorded`, or a crash at that moment, the work can run again.

        Args:
            attempts: The limit for all callers together, after which this raises `Exhausted`.
                1 means at most once, and None is unlimited.
            wait: The seconds after which a waiter raises `Busy` or `Unavailable`. They count again
                for the result. The default is a little more than an hour for each attempt, or for
                three if they are unlimited.
            retention: The seconds after which the record is deleted. By default it stays.
            retry_pause: The seconds for which the call keeps the lock after an `Exception` of the
                work, before it queues again. When the attempts or the wait are used up, it raises
                the latest one. By default a call makes one attempt.
            label: As in `lock`.
        """
        _once.check_work(work, may_be_async=False)
        guard = partial(Attempt, client=self)
        options = attempts, wait, retention, retry_pause, label
        with _once.Call(self._engine(), guard, name, id, *options) as call:
            try:
                return _make_attempts(call, work)
            except BaseException:
                block(*call.take_back())
                raise

    def lead(self, name: str, *, value: str | bytes = b"", label: str | None = None) -> Campaign:
        """Campaigns in an election, and yields each term that this process wins.

            for term in hf.lead("scheduler", value=address):
                with term:
                    while term.sleep(1):
                        schedule(term.token)

        A term ends when it is lost, another client asks for it, or its block fails with or from
        `Unavailable`. Each round of the loop resigns and campaigns again; `break` only resigns.
        `value` is what observers see, and `label` is as in `lock`.
        """
        return Campaign(self, candidacy(name, value, label))

    def observe(self, name: str) -> Observer:
        """Yields the `Leader` of an election, or None, now and after each change."""
        return Observer(self, to_name("name", name))

    @contextmanager
    def group(self, name: str, *, member: str | None = None) -> Iterator[Group]:
        """Joins a group for a `with` block, and joins again after each loss of the session.

        `member` is the id that others see, of 1 to 1,024 bytes. The default is unique. The
        workers of `shards` are a group apart, which only `members` shows.
        """
        membership = Membership(self._engine(), name, member)
        try:
            membership.join()
            block(membership.changes, membership.is_answered, self._settings.timeout)
            membership.check_joined()
            yield Group(membership)
        finally:
            membership.leave()

    def shards(
        self, group: str, *, count: int, member: str | None = None, label: str | None = None
    ) -> Shards:
        """Divides the shards 0 to `count` - 1 among the living members of a group.

            hf.shards("indexers", count=16).run(index)

        A shard has one owner at a time. The shares differ by at most one, and few shards move when
        a member comes or goes. All must pass the same `count`, and each its own id, by default a
        unique one. Raises `Unsupported` if the cluster is older than 0.10.0. `label` is as in
        `lock`.
        """
        return Shards(self, group, whole("count", count, MOST_SHARDS), member, to_label(label))

    def close(self, *, drain: float | None = None) -> None:
        """Lets running work of `once` finish for up to 7 s, stops all work, and ends the session.

        With `drain`, all work that runs under a lock or `once` has so many seconds instead, and 0
        stops it at once. Such work can still take locks meanwhile. Waits, terms, shards and groups
        end at once, and other requests raise `Closed`.

        After the drain, all holds end with `LockLost`. This releases what this thread has from
        `acquire()`. Other holds stay until their work has returned, for which this waits `grace`
        and five seconds. Then it raises `StillHeld`, and the rest happens in the background.
        If no member ends the session, its locks stay for the TTL. That raises `Unavailable` if the
        client held a lock when the close began, and is otherwise only logged.

        Inside a call of `once`, as in a signal handler on its thread, this returns at once, so
        that the call can continue. The end of the interpreter closes a client without a drain.
        """
        steps = self._close(threading.current_thread(), drain)
        if not self._is_inside_once():
            _take(steps)

    def _is_inside_once(self) -> bool:
        # Unlike a flag, the stack is right wherever a signal has interrupted the call.
        frames = (frame for frame, _ in walk_stack(inspect.currentframe()))
        return any(
            it.f_code is Client.once.__code__ and it.f_locals["self"] is self for it in frames
        )


def connect(endpoints: str | Sequence[str] | None = None, **options: Unpack[Options]) -> Client:
    """Returns a client that has a session. See `Options` for the keyword arguments.

    `endpoints` is a list of `HOST:PORT` or URLs, or one string with commas. The default is
    `ETCDCTL_ENDPOINTS`, or else `127.0.0.1:2379`. Before uWSGI has forked its workers, this opens
    no session, and each worker connects on first use.

    Raises `InvalidArgument`, `Unavailable`, `Unauthenticated` or `Unsupported`.
    """
    client = Client(endpoints, **options)
    _hosts.refuse_unfit()
    if _hosts.refusal_of_threads():
        return client
    try:
        _run(client._connect())
    except BaseException:
        client._engine().shut_down()
        raise
    return client


def _make_attempts(call: _once.Call[Attempt], work: Callable[[Attempt], T]) -> _once.Done[T]:
    thread = threading.current_thread()
    while True:
        _take(call.begin(thread))
        if not call.must_work:
            return call.done()
        value = None
        try:
            _blocks.note_entered(thread, call.attempt._ticket)
            value = work(call.enter_work())
            _returned.complete(value)
            call.attempt.check()
        except BaseException as error:
            recording = call.finish(error)
        else:
            recording = call.finish(None)
        try:
            block(*recording)
        except BaseException:
            # The process may be about to end, so only a second interruption ends the wait.
            if not call.was_stopped:
                block(*recording)
            raise
        if not call.tries_again():
            return call.done(value)


def _take(steps: Steps) -> None:
    with closing(steps):
        for step in steps:
            block(*step)


def _run(job: Job[T]) -> T:
    try:
        job.start()
        block(job.changes, job.is_settled)
        if not job.is_done:
            job.raise_error()
        return job.result
    finally:
        job.engine.withdraw(job)
