"""Performs the steps of a `Ledger` on the thread of the calls.

There, neither a blocked event loop nor an interrupted caller keeps a result from being recorded.
"""

import logging
import random
import time
from math import inf
from typing import Any, TypeVar

from . import _clock
from . import _errors as errors
from . import _messages as pb
from ._engine import Job
from ._errors import Cause, HoldfastError
from ._events import Events
from ._holds import Guard
from ._keys import Fences, Keys
from ._ledger import Grant, Ledger, Read, Step, Write
from ._loop import Task
from ._machine import CLOSE_SECONDS
from ._settings import to_text
from ._timing import with_jitter

M = TypeVar("M")

#: Between two tries. The calls themselves move to another member without this pause.
PAUSE_SECONDS = 0.25
#: How often a caller without work reads the clock and satisfies the watchdog.
CHECK_SECONDS = 0.1
#: Before the work, refusals are repeated this long, unless the caller has chosen to wait longer.
_REFUSAL_SECONDS = 60.0
#: The pause after a refusal doubles up to this, because an alarm can last for hours.
_LONGEST_PAUSE_SECONDS = 2.0
#: An outage delays a cancellation or a close at most this long. The unused start then stays.
_TAKE_BACK_SECONDS = 5.0


class Refusals:
    """Logs, paces and limits a series of refusals: to a minute, or to `until` if that is later."""

    def __init__(self, events: Events, key: bytes, until: float) -> None:
        self._events = events
        self._key = to_text(key)
        self._until = until
        self._pause = 0.0

    def tolerate(self, error: HoldfastError) -> float:
        """Returns the seconds until the next try, or raises `Refused` at the limit."""
        text, now = f"the cluster refuses a call for {self._key!r}: {error}", _clock.now()
        if not self._pause:
            self._until = max(self._until, now + _REFUSAL_SECONDS)
            self._events.emit(logging.WARNING, "refused", f"{text}; trying again", key=self._key)
        elif now >= self._until:
            raise errors.Refused(text) from None
        self._pause = min(2 * self._pause or PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS)
        return with_jitter(self._pause, random.SystemRandom().random())


class _ResultGuard(Guard):
    """The fence protects the write of a result, so the deadline for work does not apply to it."""

    _calls_outlast = (Cause.CLOSED, Cause.UNCONFIRMED, Cause.WATCHDOG)


class Recorder:
    """Only one of its coroutines may run at a time, except that `take_back` ends `settle`."""

    def __init__(self, guard: Guard, ledger: Ledger) -> None:
        self._guard = guard
        self._ledger = ledger
        self._ticket = guard._ticket
        self._engine = guard._ticket.engine
        self._key = ledger.terms.key
        #: The latest error after which a step was repeated.
        self._trouble: HoldfastError = errors.Unavailable("no answer in time")
        self._is_abandoned = False

    async def settle(self, patient_until: float = -inf) -> None:
        """Performs the steps before a result, through outages and the `Refusals` of an alarm."""
        await self._settle(errors.Passing, Refusals(self._engine.events, self._key, patient_until))

    async def _settle(self, tolerated: type[HoldfastError], refusals: Refusals) -> None:
        while not self._is_abandoned and (step := self._ledger.next()):
            # The watchdog is meant for the work.
            self._ticket.progress()
            try:
                await self._perform(step)
            except errors.LeaseEnded:
                self._ledger.lease_ended()
            except (errors.LockLost, errors.Closed):
                raise
            except (errors.Unavailable, tolerated) as error:
                self._trouble = error
                is_outage = isinstance(error, errors.Unavailable)
                pause = PAUSE_SECONDS if is_outage else refusals.tolerate(error)
                # A result does not back off, because a crash meanwhile would repeat its work.
                await self._idle(PAUSE_SECONDS if self._ledger.has_started else pause)

    async def _idle(self, seconds: float) -> None:
        loop = self._engine.calls.loop
        end = loop.time() + seconds
        while not self._is_abandoned and (left := end - loop.time()) > 0:
            self._ticket.progress()
            await loop.sleep(min(left, CHECK_SECONDS))

    async def take_back(self, settling: Job[Any]) -> None:
        """Undoes the start that the job `settling` may have written, or logs why it stays."""
        self._is_abandoned = True
        if self._ledger.start is None:
            return
        # A closing client must not wait in vain for this.
        limit = min(_TAKE_BACK_SECONDS, self._engine.grace() + CLOSE_SECONDS / 2)
        try:
            await self._engine.calls.loop.within(limit, self._undo(settling), self._trouble)
        except HoldfastError as error:
            what = "an attempt without work may stay counted in the record"
            self._log(logging.WARNING, "unrecorded", what, error)

    async def _undo(self, settling: Job[Any]) -> None:
        loop = self._engine.calls.loop
        # A write in flight could otherwise arrive after the read.
        await loop.until(settling.changes, settling.is_settled)
        while True:
            try:
                pair = await self._read()
                write = self._ledger.undo(pair.value, pair.mod_revision)
                if write is None or await self._write(write):
                    break
            except (errors.Unavailable, errors.LeaseEnded):
                await loop.sleep(PAUSE_SECONDS)
        remaining = write.value if write else pair.value
        if self._ledger.lease and not remaining:
            await self._revoke(self._ledger.lease)

    async def renew(self) -> None:
        """Keeps the lease of the start, until this is cancelled or the lock is lost."""
        pause: float = self._ledger.terms.ttl_seconds
        while True:
            await self._engine.calls.loop.sleep(pause)
            pause = self._ledger.terms.ttl_seconds
            request = pb.LeaseRequest(self._ledger.lease)
            try:
                lease = await self._call(pb.LEASE_KEEP_ALIVE, request, pb.LeaseResponse)
                if lease.ttl <= 0:
                    self._ledger.lease_ended()
                await self.settle()
            except errors.LockLost:
                return
            except errors.Unavailable:
                pause = PAUSE_SECONDS
            except HoldfastError as error:
                self._log(logging.WARNING, "refused", "cannot renew the lease", error)

    async def finish(self, failure: str | None, wait: float) -> None:
        """Records the result. `wait` is the whole wait of the call, which counts again from now."""
        self._guard = _ResultGuard(self._ticket, self._guard._client)
        first_lease = self._ledger.lease
        self._ticket.offered_key = to_text(self._key)
        try:
            self._ledger.finish(failure, _now_ms())
            # A result outlasts at least what a start does: an outage of a TTL, and then an alarm.
            await self._offer(max(wait, self._ledger.terms.ttl_seconds + _REFUSAL_SECONDS))
            self._ticket.offered_key = ""
            if first_lease:
                await self._revoke(first_lease)
        except HoldfastError as error:
            self._ticket.report_unrecorded(str(error))
            raise

    async def _offer(self, limit: float) -> None:
        """Tries for `limit` seconds, but only as long as a closing client waits for its work."""
        engine, deadline = self._engine, _clock.now() + limit
        refusals = Refusals(engine.events, self._key, deadline)
        task = Task(engine.calls.loop, self._settle(HoldfastError, refusals))
        try:
            while not await engine.calls.loop.until(task.ended, task.is_done, CHECK_SECONDS):
                self._ticket.progress()
                if engine.stopped.is_done:
                    deadline = min(deadline, _clock.now() + engine.grace() + CLOSE_SECONDS)
                if _clock.now() >= deadline:
                    raise self._trouble
            task.result()
        finally:
            task.cancel()

    async def _revoke(self, lease: int) -> None:
        try:
            await self._call(pb.LEASE_REVOKE, pb.LeaseRequest(lease), pb.Empty)
        except HoldfastError as error:
            self._log(logging.INFO, "unrevoked", "leaving to expire an unused lease", error)

    async def _perform(self, step: Step) -> None:
        match step:
            case Read():
                pair = await self._read()
                self._ledger.found(pair.value, pair.mod_revision, _now_ms())
                self._report_crash()
            case Grant(ttl_seconds):
                grant = pb.LeaseGrantRequest(ttl_seconds)
                lease = await self._call(pb.LEASE_GRANT, grant, pb.LeaseResponse, writes=True)
                self._ledger.granted(lease.id)
            case Write():
                if header := await self._write(step):
                    self._ledger.written(header.revision)
                else:
                    self._ledger.conflict()

    async def _read(self) -> pb.KeyValue:
        request = pb.TxnRequest((pb.RequestOp(pb.RangeRequest(self._key)),))
        answer = await self._call(pb.TXN, request, pb.TxnResponse)
        found = answer.responses[0].response_range if answer.responses else None
        return found.kvs[0] if found and found.kvs else pb.KeyValue()

    async def _write(self, write: Write) -> pb.Header | None:
        """Returns None if the record has another revision."""
        if write.value is None:
            change = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(self._key))
        else:
            change = pb.RequestOp(request_put=pb.PutRequest(self._key, write.value, write.lease))
        is_unchanged = pb.Compare(self._key, pb.Target.MOD, mod_revision=write.revision)
        request = pb.TxnRequest((change,), (is_unchanged,))
        answer = await self._call(pb.TXN, request, pb.TxnResponse, writes=True)
        return (answer.header or pb.Header()) if answer.succeeded else None

    async def _call(
        self, method: str, request: object, kind: type[M], *, writes: bool = False
    ) -> M:
        """Takes its turn among the client's calls. Raises `LockLost` if the lock is not held."""
        calls = self._engine.calls

        async def call(_: Keys, fences: Fences) -> M:
            # The calls on leases take no fence.
            fences = fences if method == pb.TXN else tuple
            return await calls.unary(method, request, kind, writes=writes, fences=fences)

        job = self._guard._job(call)
        try:
            job.start()
            await calls.loop.until(job.changes, job.is_settled)
            if not job.is_done:
                job.raise_error()
            return job.result
        except errors.PermissionDenied as error:
            prefix = f"{self._guard.name}.once/"
            text = f"{error}: the user needs readwrite on the prefix {prefix!r}"
            raise errors.PermissionDenied(text) from None
        finally:
            self._engine.withdraw(job)

    def _report_crash(self) -> None:
        """The process of a crashed attempt could not report it."""
        if last := self._ledger.crashed:
            self._ledger.crashed, key = None, to_text(self._key)
            text = (
                f"{key!r} is repeated, because attempt {last.attempt} by {last.owner!r} has "
                "recorded no result: it has crashed, lost its lock, or ended its process during "
                "the work"
            )
            self._engine.events.emit(logging.WARNING, "crashed", text, key=key)

    def _log(self, level: int, event: str, what: str, error: HoldfastError) -> None:
        key = to_text(self._key)
        self._engine.events.emit(level, event, f"{what} of {key!r}: {error}", key=key)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
