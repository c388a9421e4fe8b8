"""Performs the steps of a `Ledger` on the thread of the calls.

There, neither a blocked event loop nor an interrupted caller keeps a result from being recorded.
"""

import logging
import time
from math import inf
from typing import TypeVar

from . import _clock
from . import _errors as errors
from . import _messages as pb
from ._errors import Cause, HoldfastError
from ._events import Events
from ._holds import Guard
from ._keys import Fences, Keys
from ._ledger import Grant, Ledger, Read, Step, Write
from ._loop import Task
from ._machine import CLOSE_SECONDS
from ._settings import to_text

M = TypeVar("M")

#: Between two tries. The calls themselves move to another member without this pause.
PAUSE_SECONDS = 0.25
#: How often a caller without work reads the clock and satisfies the watchdog.
CHECK_SECONDS = 0.1
#: For a start. An alarm lasts until an operator acts, and no loss of the lock would end it.
_LONGEST_REFUSAL_SECONDS = 60.0


class Refusals:
    """Logs and limits a series of refusals."""

    def __init__(self, events: Events, key: bytes, limit: float = _LONGEST_REFUSAL_SECONDS) -> None:
        self._events = events
        self._key = to_text(key)
        self._limit = limit
        self._began = inf

    def tolerate(self, error: HoldfastError) -> None:
        """Raises `Refused` once the series has lasted too long."""
        text = f"the cluster refuses a call for {self._key!r}: {error}"
        if _clock.now() >= self._began + self._limit:
            raise errors.Refused(text) from None
        if self._began == inf:
            self._began = _clock.now()
            text += f"; trying again for up to {self._limit:.0f} s"
            self._events.emit(logging.WARNING, "refused", text, key=self._key)


class _ResultGuard(Guard):
    """The fence protects the write of a result, so the deadline for work does not apply to it."""

    _calls_outlast = (Cause.CLOSED, Cause.UNCONFIRMED, Cause.WATCHDOG)


class Recorder:
    """Only one of its coroutines may run at a time."""

    def __init__(self, guard: Guard, ledger: Ledger) -> None:
        self._guard = guard
        self._ledger = ledger
        self._ticket = guard._ticket
        self._engine = guard._ticket.engine
        self._key = ledger.terms.key
        #: The latest error after which a step was repeated.
        self._trouble: HoldfastError = errors.Unavailable("no answer in time")

    async def settle(self) -> None:
        """Performs the steps before a result, through outages and a short alarm."""
        await self._settle(errors.Passing, Refusals(self._engine.events, self._key))

    async def _settle(self, tolerated: type[HoldfastError], refusals: Refusals) -> None:
        while step := self._ledger.next():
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
                if not isinstance(error, errors.Unavailable):
                    refusals.tolerate(error)
                await self._engine.calls.loop.sleep(PAUSE_SECONDS)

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
        try:
            self._ledger.finish(failure, _now_ms())
            # A result outlasts at least what a start does: an outage of a TTL, and then an alarm.
            await self._offer(max(wait, self._ledger.terms.ttl_seconds + _LONGEST_REFUSAL_SECONDS))
            if first_lease:
                await self._revoke(first_lease)
        except HoldfastError as error:
            self._log(logging.ERROR, "unrecorded", "cannot record the result", error)
            raise

    async def _offer(self, limit: float) -> None:
        """Tries for `limit` seconds, but only as long as a closing client waits for its work."""
        engine, deadline = self._engine, _clock.now() + limit
        refusals = Refusals(engine.events, self._key, limit)
        task = Task(engine.calls.loop, self._settle(HoldfastError, refusals))
        try:
            while not await engine.calls.loop.until(task.ended, task.is_done, CHECK_SECONDS):
                self._ticket.progress()
                if engine.is_closing:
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
                request = pb.TxnRequest((pb.RequestOp(pb.RangeRequest(self._key)),))
                answer = await self._call(pb.TXN, request, pb.TxnResponse)
                found = answer.responses[0].response_range if answer.responses else None
                pair = found.kvs[0] if found and found.kvs else pb.KeyValue()
                self._ledger.found(pair.value, pair.mod_revision, _now_ms())
                self._report_crash()
            case Grant(ttl_seconds):
                grant = pb.LeaseGrantRequest(ttl_seconds)
                lease = await self._call(pb.LEASE_GRANT, grant, pb.LeaseResponse, writes=True)
                self._ledger.granted(lease.id)
            case Write():
                put = pb.RequestOp(request_put=pb.PutRequest(self._key, step.value, step.lease))
                is_unchanged = pb.Compare(self._key, pb.Target.MOD, mod_revision=step.revision)
                request = pb.TxnRequest((put,), (is_unchanged,))
                answer = await self._call(pb.TXN, request, pb.TxnResponse, writes=True)
                if answer.succeeded:
                    self._ledger.written((answer.header or pb.Header()).revision)
                else:
                    self._ledger.conflict()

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
