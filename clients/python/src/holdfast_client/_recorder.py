"""Performs the steps of a `Ledger` on the thread of the calls, for as long as the lock is held.

There, neither a blocked event loop nor an interrupted caller keeps a result from being recorded.
"""

import logging
import time
from math import inf
from typing import TypeVar

from . import _clock
from . import _errors as errors
from . import _messages as pb
from ._errors import HoldfastError
from ._events import Events
from ._holds import Guard
from ._keys import Fences, Keys
from ._ledger import Grant, Ledger, Read, Step, Write
from ._machine import loss
from ._settings import to_text

M = TypeVar("M")

#: Between two tries. The calls themselves move to another member without this pause.
PAUSE_SECONDS = 0.25
#: An alarm lasts until an operator acts, and leases are renewed meanwhile, so no loss would end it.
_LONGEST_REFUSAL_SECONDS = 60.0


class Refusals:
    """Logs and limits a series of refusals."""

    def __init__(self, events: Events, key: bytes) -> None:
        self._events = events
        self._key = to_text(key)
        self._deadline = inf

    def tolerate(self, error: errors.Passing) -> None:
        """Raises `Refused` once the series has lasted too long."""
        text = f"the cluster refuses a call for {self._key!r}: {error}"
        if _clock.now() >= self._deadline:
            raise errors.Refused(text) from None
        if self._deadline == inf:
            self._deadline = _clock.now() + _LONGEST_REFUSAL_SECONDS
            text += f"; trying again for up to {_LONGEST_REFUSAL_SECONDS:.0f} s"
            self._events.emit(logging.WARNING, "refused", text, key=self._key)


class Recorder:
    """Only one of its coroutines may run at a time."""

    def __init__(self, guard: Guard, ledger: Ledger) -> None:
        self._guard = guard
        self._ledger = ledger
        self._ticket = guard._ticket
        self._engine = guard._ticket.engine
        self._key = ledger.terms.key

    async def settle(self) -> None:
        """Performs steps until the ledger has no more."""
        refusals = Refusals(self._engine.events, self._key)
        while step := self._ledger.next():
            # The watchdog is meant for the work.
            self._ticket.progress()
            try:
                await self._perform(step)
            except errors.LeaseEnded:
                self._ledger.lease_ended()
            except errors.PermissionDenied as error:
                prefix = f"{self._guard.name}.once/"
                text = f"{error}: the user needs readwrite on the prefix {prefix!r}"
                raise errors.PermissionDenied(text) from None
            except (errors.Unavailable, errors.Passing) as error:
                if isinstance(error, errors.Passing):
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

    async def finish(self, failure: str | None) -> None:
        """Records the result, and then releases the lock."""
        first_lease = self._ledger.lease
        try:
            self._ledger.finish(failure, _now_ms())
            await self.settle()
            if first_lease:
                await self._revoke(first_lease)
        except HoldfastError as error:
            self._log(logging.ERROR, "unrecorded", "cannot record the result", error)
            raise
        finally:
            self._ticket.release()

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
        calls, session = self._engine.calls, self._engine.session

        async def call(_: Keys, fences: Fences) -> M:
            # The calls on leases take no fence.
            fences = fences if method == pb.TXN else tuple
            return await calls.unary(method, request, kind, writes=writes, fences=fences)

        job = self._guard._job(call)
        # The guard of a closing client allows writes without a limit.
        if _clock.now() >= session.usable_until:
            raise loss(self._ticket.spec.wants, session.expiry_cause)
        try:
            job.start()
            await calls.loop.until(job.changes, job.is_settled)
            if not job.is_done:
                job.raise_error()
            return job.result
        finally:
            self._engine.withdraw(job)

    def _log(self, level: int, event: str, what: str, error: HoldfastError) -> None:
        key = to_text(self._key)
        self._engine.events.emit(level, event, f"{what} of {key!r}: {error}", key=key)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
