"""Requests and guards, without the waiting, which differs between threads and asyncio."""

import logging
import threading
from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import TypeVar

from . import _clock
from . import _errors as errors
from . import _messages as pb
from . import _steps as steps
from ._calls import Fences
from ._engine import Engine, Job, Pending
from ._errors import Cause, HoldfastError, InvalidArgument
from ._events import log
from ._hook import Trace
from ._http2 import Metadata
from ._keys import Keys, Values, transaction
from ._loop import Routine
from ._refusals import labelled
from ._requests import describe, loss
from ._settings import refuse_address, seconds, to_bytes, to_label, to_name, to_text, whole
from ._sites import Site
from ._steps import Role
from ._waiting import Changes, Steps, Wait, block

T = TypeVar("T")

#: The limit of a read lock, which is also the greatest.
SHARED = 2**32 - 1
_MOST_NAMES = 16
#: A message that the member cannot read would end the stream that all holds share.
_LARGEST_REQUEST_BYTES = 1 << 20
#: Even a shorter wait lasts this long if the cluster has not said yet whether the lock is busy.
#: Such a wait has no time for an Explain, so its Enter asks for the obstacle.
LEAST_ANSWER_SECONDS = 1.0
#: How long the release of a try waits for the cluster.
_TRY_RELEASE_SECONDS = 3.0
#: After these the places are kept until the work returns, so it can still save its state.
_ORDERLY = (Cause.ASKED, Cause.MOVED, Cause.CLOSED)
_NO_LOSS = (*_ORDERLY, Cause.RELEASED, Cause.FORKED)
#: Only this client knows of these.
_REPORTED = {Cause.UNCONFIRMED: pb.GiveUpCause.UNCONFIRMED, Cause.WATCHDOG: pb.GiveUpCause.WATCHDOG}


@dataclass(frozen=True)
class Place:
    """A hold's part of one lock or semaphore. `slot` and `floor` are as in the guard."""

    slot: int
    floor: int
    weight: int
    limit: int


@dataclass(frozen=True)
class Ask:
    """Another client's request to release, as by `holdfast elections transfer`."""

    by: str
    reason: str


@dataclass(frozen=True)
class Spec:
    """What to acquire, and how long to wait."""

    wants: tuple[pb.Want, ...]
    wait: float = inf
    role: Role = Role.LOCK
    label: str = ""

    def __post_init__(self) -> None:
        if not 1 <= len(self.wants) <= _MOST_NAMES:
            raise InvalidArgument(f"pass 1 to {_MOST_NAMES} names, not {len(self.wants)}")
        if len({want.name for want in self.wants}) < len(self.wants):
            raise InvalidArgument(f"the names must differ: {describe(self.wants)}")
        if sum(len(want.name) + len(want.value) for want in self.wants) > _LARGEST_REQUEST_BYTES:
            raise InvalidArgument("the names and values of a request must not exceed 1 MiB")


def want(name: str, limit: int = 1, weight: int = 1, value: str | bytes = b"") -> pb.Want:
    """Checks the arguments for one place."""
    whole("weight", weight, whole("limit", limit, SHARED))
    lock = refuse_address("name", to_name("name", name))
    return pb.Want(lock, weight, limit, to_bytes("value", value))


class Ticket(Pending):
    """One acquisition, from the wait to the release. `error` is set when it has ended."""

    def __init__(self, engine: Engine, spec: Spec, changes: Changes | None = None) -> None:
        super().__init__(engine, changes)
        self.spec = spec
        #: The hook may replace that of the caller.
        self.label = spec.label
        self.obstacle: pb.Obstacle | None = None
        #: Where the application has requested it. Standbys, which log no warnings, have none.
        self.site: Site | None = None
        #: Each is 0 until the cluster has queued the request, or has granted it.
        self.queued_token = self.token = 0
        self.places: dict[str, Place] = {}
        #: The key of each place, by its name.
        self.keys: dict[bytes, bytes] = {}
        self.asked: Ask | None = None
        self.is_released = self.has_lingered = False
        #: Lists the caller's other holds. The release clears it, so that tickets form no chain.
        self.enclosing: Callable[[], list[Ticket]] = list
        #: For `once`: whether its work is yet to begin, has returned, and has succeeded.
        self.is_starting = self.has_returned = self.has_succeeded = False
        self.thread = threading.current_thread()
        #: The thread or task that has the guard outside a `with` block.
        self.keeper: object = None
        #: Whether the keeper has called `close`, and whether another thread has read `valid`.
        self.is_keeper_closing = self.is_watched = False
        #: The key of the record for which `once` offers a result, until that is recorded or logged.
        self.offered_key = ""
        #: A weak reference that dies when its `with` statement has ended, if that is known.
        self.statement: Callable[[], object] | None = None
        #: The threads of `to_thread` that work under it. The release waits for them.
        self.pins: set[object] = set()
        #: The callbacks of `on_lost`. After a loss, the release waits for them too.
        self.aborts: set[object] = set()
        #: The session and the cluster of its grant, and when its work was told to stop.
        self.lease = self.generation = 0
        self.ended_at = inf
        self._logs_all = log.isEnabledFor(logging.DEBUG)
        self._is_withdrawn = self._was_lost_at_work = self._has_logged_blocking = False
        self._granted_at = self._progress_at = inf
        self._trace: Trace | None = None

    def enter(self) -> None:
        """Calls the hook, and sends the request."""
        wants, wait, role = self.spec.wants, self.spec.wait, self.spec.role
        kind = self._kind()
        if self.engine.hook and role is not Role.MEMBER:
            self._trace = Trace(self.engine.hook, wants, kind, self.label)
            self.label = self._trace.requested()
        explain = self._trace is not None or 0 < wait < LEAST_ANSWER_SECONDS
        event = steps.Acquire(self.handle, wants, wait == 0, role, self.label, kind, explain)
        self.engine.submit(self, event)

    def _kind(self) -> pb.Kind:
        if self.is_once:
            return pb.Kind.ONCE
        return pb.Kind.ELECTION if self.spec.role is Role.LEADER else pb.Kind.LOCK

    def explain(self) -> None:
        """Asks the cluster for `obstacle`, without waiting for it."""
        self.engine.post(partial(self.engine.session.step, steps.Explain(self.handle)))

    def report_grant(self) -> None:
        """For the caller's thread or task. Raises if the hold has ended while the hook ran."""
        if self._trace:
            self._trace.granted(self.token, self.obstacle)
            self.check()

    def report_end(self, error: BaseException | None = None) -> None:
        """For the caller's thread or task, after the release. `error` has ended the wait."""
        if self._trace and not self.engine.is_inherited():
            is_lost = isinstance(self.error, errors.LockLost) and self.error.cause not in _NO_LOSS
            lost = self.error if is_lost and not self.has_succeeded else None
            self._trace.ended(error or lost, lost, self.obstacle)

    def abandon(self, error: BaseException | None = None) -> None:
        """Releases a request whose work has not begun, and then calls the hook."""
        self.release()
        self.report_end(error)

    def notice(self, message: pb.News) -> None:
        match message:
            case pb.Queued(_, token, obstacle):
                # The caller may read the obstacle as soon as it sees the token.
                self.obstacle = obstacle or self.obstacle
                self.queued_token = token
                if self.spec.wait >= LEAST_ANSWER_SECONDS:
                    return
            case pb.Asked(_, by, reason):
                self.asked = Ask(by, reason)
            case pb.Granted(_, token, _, places, obstacle):
                self.obstacle = obstacle or self.obstacle
                self._granted_at = self._progress_at = self.engine.session.machine.now
                self.places = {
                    to_text(held.name): Place(held.slot, held.floor, held.weight, held.limit)
                    for held in places
                }
                self.keys = {held.name: held.key for held in places}
                self.lease = self.engine.session.lease
                self.generation, self.token = self.engine.calls.route.generation, token
                if self._logs_all:
                    self.emit(logging.DEBUG, "granted")
            case pb.Busy() | pb.Explained():
                self.obstacle = message
                return
            case pb.Blocking():
                self._warn_of_blocking(message)
                return
        self.changes.notify()

    def _warn_of_blocking(self, message: pb.Blocking) -> None:
        if not (self.token and self.site) or self._has_logged_blocking:
            return
        self._has_logged_blocking = True
        name, held = to_text(message.name), _clock.now() - self._granted_at
        waiters = f"{message.waiting} waiting and {message.gave_up} gave up"
        if waiter := message.waiter:
            waiters += f", such as {labelled(repr(waiter.owner), waiter.label)}"
        text = (
            f"{labelled(repr(name), self.label)} has kept others waiting for "
            f"{message.waited_ms // 1000} s; {waiters}; "
            f"it was taken {held:.0f} s ago in {self.site}"
        )
        self.emit(logging.WARNING, "blocking", text, name)

    def is_answered(self) -> bool:
        return bool(self.token) or self.error is not None

    def is_queued_or_answered(self) -> bool:
        return bool(self.queued_token) or self.is_answered()

    def is_running_job(self) -> bool:
        is_held = bool(self.token) and not self.has_left()
        return is_held and self.spec.role is Role.LOCK and not self._is_left_to_close()

    def _is_left_to_close(self) -> bool:
        """Whether the close releases it. That waits for the drain, whose jobs may rely on it."""
        return self.is_keeper_closing and bool(self.keeper) and not self.is_watched

    def meet_stop(self) -> None:
        if self._is_left_to_close():
            self.release()

    def meet_close(self) -> None:
        if self.spec.role is Role.LOCK and is_inside_job(self.engine, self.enclosing()):
            return
        if not self.token:
            self.resolve(errors.Closed("the client is closed"))
            # The caller may be blocked, and must not get the lock meanwhile.
            self.engine.session.step(steps.Release(self.handle))
        elif self.spec.role is not Role.LOCK or self.is_starting:
            self.end(Cause.CLOSED)

    def resolve(self, error: HoldfastError | None) -> None:
        if self.error is None and self.token and isinstance(error, errors.LockLost):
            self.error, self.ended_at = error, _clock.now()
            if error.cause not in _NO_LOSS and not self.has_returned:
                self._was_lost_at_work = True
                self.emit(logging.ERROR, "lost", str(error))
        super().resolve(error)

    def emit(self, level: int, event: str, text: str = "", name: str = "") -> None:
        name = name or to_text(self.spec.wants[0].name)
        text = text or f"{event} {describe(self.spec.wants, self.label)} with token {self.token}"
        self.engine.events.emit(level, event, text, lock=name, token=self.token, label=self.label)

    def report_unrecorded(self, cause: str) -> None:
        if key := self.offered_key:
            text = f"cannot record the result of {key!r}: {cause}"
            self.engine.events.emit(logging.ERROR, "unrecorded", text, key=key)
            self.offered_key = ""

    def has_ended(self) -> bool:
        """Reads the clock, so the answer is right even if the engine's thread has not run."""
        if self.error is None and self.token:
            if self.engine.is_inherited():
                self.end(Cause.FORKED)
            elif _clock.now() >= (usable_until := self.engine.session.usable_until):
                # The earlier deadline is the cause, as on the engine's thread.
                has_stalled = self._progress_at + self.engine.settings.watchdog <= usable_until
                self.end(Cause.WATCHDOG if has_stalled else Cause.UNCONFIRMED)
        return self.error is not None

    def seconds_left(self) -> float:
        """Returns the time until the hold ends, unless the session is renewed before."""
        return self.engine.session.usable_until - _clock.now()

    def check(self) -> None:
        if self.has_ended():
            self.raise_error()

    def end(self, cause: Cause) -> None:
        """Tells the work to stop. The places stay until `release`."""
        self.resolve(loss(self.spec.wants, self.label, cause))

    def release(self) -> bool:
        """Leaves the queues. Returns whether the hold had ended before this first release."""
        try:
            was_lost = self.has_ended() and not self.is_released
        finally:
            self.is_released = True
            self.sweep()
        return was_lost

    def has_left(self) -> bool:
        """Whether all its work has returned, and the engine was told to leave."""
        return self._is_withdrawn

    def has_work(self) -> bool:
        """Whether code of the application may still run under it."""
        return not self.has_left() and (not self.has_returned or bool(self.pins))

    def is_over(self) -> bool:
        return self.is_released or (self.statement is not None and self.statement() is None)

    def sweep(self) -> None:
        """Completes a release that a thread has delayed, or a signal has interrupted."""
        if self._is_withdrawn or not self.is_over():
            return
        self.is_released, self.enclosing = True, list
        if self.error is None:
            self.end(Cause.RELEASED)
        if self._may_leave():
            self.engine.withdraw(self)
            self._is_withdrawn = True
            self.changes.notify()
            if self._logs_all and self.token:
                self.emit(logging.DEBUG, "released")

    def cede_release(self) -> bool:
        """Ends the hold, unless work still runs under it. Returns whether a member may free it."""
        if not self.pins:
            self.end(Cause.RELEASED)
        return self.error is not None and self._may_leave()

    def _may_leave(self) -> bool:
        return not self.pins and not (self.aborts and self.was_cut_short())

    def take_given_up(self) -> list[pb.LostHold]:
        # A loss can come between the last check of the work and the note that it has returned.
        if self.has_succeeded or not self._was_lost_at_work:
            return []
        if not isinstance(self.error, errors.LockLost) or self.error.cause not in _REPORTED:
            return []
        cause, self._was_lost_at_work = _REPORTED[self.error.cause], False
        return [pb.LostHold(want.name, self.token, cause) for want in self.spec.wants]

    def was_cut_short(self) -> bool:
        if self.has_succeeded:
            return False
        return getattr(self.error, "cause", None) not in (Cause.RELEASED, Cause.FORKED)

    def note_read(self) -> None:
        """A guard that another thread watches is not released by its keeper's `close`."""
        if threading.current_thread() is not self.thread:
            self.is_watched = True

    def note_use(self) -> None:
        """A guard under which another thread works no longer belongs to its first thread."""
        if self.keeper and threading.current_thread() is not self.thread:
            self.keeper = None

    def progress(self) -> None:
        if self.engine.settings.watchdog < inf:
            # A report after the end of the session must not change the cause.
            self.has_ended()
            self.engine.session.progress[self.handle] = self._progress_at = _clock.now()

    def only_reports_end(self, error: BaseException | None) -> bool:
        """Whether `error` is no more than the work's reaction to the end of this hold."""
        return _stems_from(error, self._is_report_of_end)

    def outlasts(self, error: BaseException | None) -> bool:
        """Whether a loop queues again because an outage has ended its work. It logs that."""

        def is_passing(cause: BaseException) -> bool:
            return isinstance(cause, errors.Unavailable) or self._is_report_of_end(cause)

        if self.only_reports_end(error) or not _stems_from(error, is_passing):
            return False
        names = describe(self.spec.wants)
        text = f"an outage has ended the work under {names}, which queues again: {error!r}"
        self.emit(logging.WARNING, "requeued", text)
        return True

    def _is_report_of_end(self, error: BaseException) -> bool:
        was_released = getattr(self.error, "cause", None) is Cause.RELEASED
        is_report = isinstance(error, errors.LockLost | errors.Cancelled)
        return is_report and self.has_ended() and not was_released


class KeyJobs:
    """The calls on keys that clients and guards have in common. A guard fences them."""

    def _job(self, call: Callable[[Keys, Fences], Routine[T]]) -> Job[T]:
        raise NotImplementedError

    def _get(self, key: str | bytes) -> Job[bytes | None]:
        name = to_name("key", key)
        return self._job(lambda keys, fences: keys.get(name, fences))

    def _put(self, key: str | bytes, value: str | bytes) -> Job[None]:
        name, data = to_name("key", key), to_bytes("value", value)
        return self._job(lambda keys, fences: keys.put(name, data, fences))

    def _delete(self, key: str | bytes) -> Job[bool]:
        name = to_name("key", key)
        return self._job(lambda keys, fences: keys.delete(name, fences))

    def _transact(self, changes: Values, expect: Values | None) -> Job[bool]:
        request = transaction(changes, expect)
        return self._job(lambda keys, fences: keys.transact(request, fences))


class Guard(KeyJobs):
    """What the guards of threads and of asyncio have in common."""

    def __init__(self, ticket: Ticket, client: object) -> None:
        self._ticket = ticket
        # An unreferenced client closes itself.
        self._client = client

    def __repr__(self) -> str:
        names, state = describe(self._ticket.spec.wants), "held" if self.valid else "ended"
        return f"<{type(self).__name__} {names}, token {self.token}, {state}>"

    @property
    def name(self) -> str:
        """The name of the lock; of several, the first that was given."""
        return to_text(self._ticket.spec.wants[0].name)

    @property
    def label(self) -> str:
        """The label of the request, from the caller or from `on_lock`. It may be empty."""
        return self._ticket.label

    @property
    def token(self) -> int:
        """The fencing token. It is greater than that of each earlier holder."""
        return self._ticket.token

    @property
    def slot(self) -> int:
        """A number below the limit that no other holder has. Fence a semaphore by slot."""
        return self.places[self.name].slot

    @property
    def floor(self) -> int:
        """Every smaller token is gone for good. For an exclusive lock this equals `token`.

        Fence a row with `SET fence = GREATEST(fence, floor) WHERE fence <= token`.
        """
        return self.places[self.name].floor

    @property
    def places(self) -> Mapping[str, Place]:
        """The slot, floor, weight and limit for each name."""
        return self._ticket.places

    @property
    def valid(self) -> bool:
        """Whether the work may continue. It reads the clock. Once false, it stays false."""
        self._ticket.note_read()
        return not self._ticket.has_ended()

    @property
    def asked(self) -> Ask | None:
        """The latest request of another client to release. The holder decides."""
        return self._ticket.asked

    def check(self) -> None:
        """Raises `LockLost`, or `Cancelled` after `cancel()`, unless the guard is `valid`."""
        self._ticket.note_use()
        self._ticket.check()

    def progress(self) -> None:
        """Reports to the client's `watchdog` that the work is alive."""
        self._ticket.progress()

    def on_lost(self, callback: Callable[[], object]) -> None:
        """Calls `callback` on a thread of its own if the hold ends before it is released.

        Use it to abort what cannot check the guard: `held.on_lost(process.kill)`. It is not
        called after the work of `once` has succeeded.
        """
        ticket = self._ticket

        def watch() -> None:
            block(ticket.changes, ticket.has_ended)
            try:
                if ticket.was_cut_short():
                    callback()
            finally:
                ticket.aborts.discard(watch)
                ticket.sweep()

        ticket.aborts.add(watch)
        try:
            threading.Thread(target=watch, name="holdfast-on-lost", daemon=True).start()
        except RuntimeError:
            ticket.aborts.discard(watch)
            raise

    def release(self) -> None:
        """Releases the hold. Later calls do nothing. `wait_released` awaits the cluster.

        For threads, a lock that was taken by a try awaits that itself, for at most 3 s.
        Raises `LockLost` if the hold had ended before, because the work was then unprotected.
        """
        if self._release():
            self._ticket.raise_error()

    def _release(self) -> bool:
        was_lost = self._ticket.release()
        self._ticket.report_end()
        return was_lost

    def _fences(self, places: Mapping[str, Place]) -> Metadata:
        ticket, engine = self._ticket, self._ticket.engine
        cause = None
        if engine.is_inherited():
            cause = Cause.FORKED
        elif ticket.is_released:
            cause = Cause.RELEASED
        elif (ticket.lease, ticket.generation) != (
            engine.session.lease,
            engine.calls.route.generation,
        ):
            cause = Cause.SESSION_ENDED
        elif ticket.has_ended() and isinstance(ticket.error, errors.LockLost):
            cause = ticket.error.cause
            # The cluster may still have the places, so the work can save its state in the grace.
            if cause in _REPORTED and _clock.now() < ticket.ended_at + engine.grace():
                cause = None
        if cause and cause not in _ORDERLY:
            raise errors.StaleToken(str(loss(ticket.spec.wants, ticket.label, cause)), cause)
        return tuple(
            (
                "holdfast-fence-bin" if place.limit == 1 else "holdfast-fence-shared-bin",
                b64encode(b"%s=%d" % (to_bytes("name", name), ticket.token)).decode(),
            )
            for name, place in places.items()
        )

    def _job(self, call: Callable[[Keys, Fences], Routine[T]]) -> Job[T]:
        ticket, places = self._ticket, self.places
        self._fences(places)

        async def run() -> T:
            try:
                return await call(ticket.engine.keys, partial(self._fences, places))
            except errors.StaleToken:
                # A downgrade makes the exclusive fence of a call in flight stale, but not the hold.
                if places is ticket.places:
                    ticket.end(Cause.REMOVED)
                raise

        return Job(ticket.engine, run)

    def _proclaim(self, value: str | bytes) -> Job[pb.Empty]:
        if self.places[self.name].limit > 1:
            raise InvalidArgument(f"only an exclusive holder of {self.name!r} can proclaim")
        key = self._ticket.keys[self._ticket.spec.wants[0].name]
        request = pb.PutRequest(key, to_bytes("value", value), ignore_lease=True)
        return self._job(lambda keys, fences: keys.writer.write(pb.PUT, request, pb.Empty, fences))

    def _linger(self, limit: float = 0) -> Steps:
        """Gives the cluster `limit` seconds to confirm the release, and that of a try at least 3.

        Otherwise the next try, in any process, could find the lock still held.
        """
        ticket = self._ticket
        limit = max(limit, _TRY_RELEASE_SECONDS if ticket.spec.wait == 0 else 0)
        if limit and ticket.has_left() and not ticket.has_lingered:
            ticket.has_lingered = True
            # The client keeps trying.
            with suppress(HoldfastError):
                yield from self._await_release(limit)

    def _await_release(self, timeout: float | None = None) -> Steps:
        if not self._ticket.has_left():
            raise RuntimeError("the lock is not released yet: leave its block first")
        late = "the release is not confirmed yet; the client keeps trying"
        engine, handle = self._ticket.engine, self._ticket.handle
        try:
            yield from self._confirm(partial(steps.Receipt, handle), late, timeout)
        except errors.Closed:
            if engine.is_inherited() or not engine.session.machine.has_finished_without(handle):
                raise

    def _relax(self, name: str | None, limit: int, weight: int) -> Steps:
        self.check()
        name = self.name if name is None else name
        if (place := self.places.get(name)) is None:
            raise InvalidArgument(f"this guard does not hold {name!r}")
        relaxed = want(name, limit, weight)
        if weight > place.weight or limit < place.limit:
            raise InvalidArgument(
                f"{name!r} has weight {place.weight} and limit {place.limit}: "
                "the weight can only fall, and the limit only rise"
            )
        # Others may be granted before the answer arrives, so the guard changes first.
        self._ticket.places = {**self.places, name: replace(place, weight=weight, limit=limit)}
        late = "no response in time: treat the hold as relaxed"
        return self._confirm(partial(steps.Relax, self._ticket.handle, relaxed), late)

    def _confirm(
        self, event: Callable[[int], steps.Event], late: str, timeout: float | None = None
    ) -> Steps:
        """Submits the event for a receipt, yields the wait for that, and raises its failure."""
        receipt = Pending(engine := self._ticket.engine)
        try:
            engine.submit(receipt, event(receipt.handle))
            yield Wait(receipt.changes, receipt.is_settled, timeout or engine.settings.timeout)
            if not receipt.is_done:
                receipt.raise_error()
                raise errors.Unavailable(late)
        finally:
            engine.withdraw(receipt)

    def _has_ask_or_ended(self) -> bool:
        return self.asked is not None or not self.valid


def _stems_from(error: BaseException | None, matches: Callable[[BaseException], bool]) -> bool:
    """Whether it or an error in its chain of `raise from` matches. Of a group, all errors must."""
    seen = set()
    while isinstance(error, Exception) and id(error) not in seen:
        if matches(error):
            return True
        if isinstance(error, ExceptionGroup):
            return all(_stems_from(inner, matches) for inner in error.exceptions)
        seen.add(id(error))
        error = error.__cause__
    return False


def is_inside_job(engine: Engine, enclosing: Iterable[Ticket]) -> bool:
    """Whether a caller with these holds is a job that a drain of `engine` lets continue."""
    return any(it.engine is engine and it.is_running_job() for it in enclosing)


def spec(wait: float | None, label: str | None, *wants: pb.Want) -> Spec:
    """Checks the arguments for a request of the application."""
    return Spec(wants, seconds("wait", wait), label=to_label(label))
