"""The calls with which a member keeps the record of one hold, on the thread of the calls.

There, neither a blocked event loop nor an interrupted caller keeps a result from being recorded.
Each call is repeated after any doubt, because the member recognizes a repetition.
"""

import logging
import random
from dataclasses import replace
from functools import partial
from math import inf
from typing import TypeVar

from . import _clock
from . import _errors as errors
from . import _messages as pb
from ._attempts import (
    BEGIN,
    FINISH,
    RENEW,
    AttemptRequest,
    BeginResponse,
    Outcome,
    Verdict,
    key_of,
    packed,
)
from ._engine import Job
from ._errors import HoldfastError
from ._events import Events
from ._holds import Guard
from ._loop import Task
from ._machine import CLOSE_SECONDS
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
#: More than a record keeps, and far less than a request may have.
_LONGEST_DETAIL_BYTES = 1024


class Refusals:
    """Logs, paces and limits a series of refusals: to a minute, or to `until` if that is later."""

    def __init__(self, events: Events, key: str, until: float) -> None:
        self._events = events
        self._key = key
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


class Recorder:
    def __init__(self, guard: Guard, request: AttemptRequest) -> None:
        self._guard = guard
        self._ticket = guard._ticket
        self._engine = guard._ticket.engine
        self._request = replace(request, lease=self._ticket.lease, token=self._ticket.token)
        self._key = key_of(request)
        #: The latest error after which a call was repeated.
        self._trouble: HoldfastError = errors.Unavailable("no response in time")

    async def begin(self, unused: tuple[int, ...], patient_until: float) -> BeginResponse:
        """Returns a start or a success. The holds with the `unused` tokens have done no work."""
        request = replace(self._request, unused=packed(unused))
        begun = await self._repeat(BEGIN, request, BeginResponse, patient_until)
        if begun.verdict not in (Verdict.WORK, Verdict.DONE):
            raise errors.Exhausted(begun.message)
        if begun.message:
            self._engine.events.emit(logging.WARNING, "crashed", begun.message, key=self._key)
        self._request = replace(self._request, attempt=begun.attempt)
        return begun

    async def take_back(self) -> None:
        """Undoes the start, if that was or will be written, or logs why it stays."""
        # A closing client must not wait in vain for this.
        limit = min(_TAKE_BACK_SECONDS, self._engine.grace() + CLOSE_SECONDS / 2)
        undo = self._repeat(FINISH, replace(self._request, outcome=Outcome.UNUSED), pb.Empty)
        try:
            await self._engine.calls.loop.within(limit, undo, self._trouble)
        except HoldfastError as error:
            self._warn("unrecorded", "an attempt without work may stay counted in", error)

    async def renew(self) -> None:
        """Keeps the start from expiring, until this is cancelled or the lock is lost."""
        while True:
            await self._engine.calls.loop.sleep(self._engine.ttl())
            try:
                await self._repeat(RENEW, self._request, pb.Empty)
            except errors.LockLost:
                return
            except HoldfastError as error:
                self._warn("refused", "cannot renew", error)

    async def finish(self, failure: str | None, wait: float, *, release: bool) -> None:
        """Records the result. `wait` is the whole wait of the call, which counts again from now."""
        outcome = Outcome.SUCCEEDED if failure is None else Outcome.FAILED
        detail = (failure or "").encode(errors="replace")[:_LONGEST_DETAIL_BYTES]
        request = replace(self._request, outcome=outcome, detail=detail, release=release)
        self._ticket.offered_key = self._key
        try:
            # A result outlasts at least what a start does: an outage of a TTL, and then an alarm.
            await self._offer(request, max(wait, self._engine.ttl() + _REFUSAL_SECONDS))
            self._ticket.offered_key = ""
        except HoldfastError as error:
            self._ticket.report_unrecorded(str(error))
            raise

    async def _offer(self, request: AttemptRequest, limit: float) -> None:
        """Tries for `limit` seconds, but only as long as a closing client waits for its work."""
        engine, deadline = self._engine, _clock.now() + limit
        offer = self._repeat(FINISH, request, pb.Empty, deadline, HoldfastError)
        task = Task(engine.calls.loop, offer)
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

    async def _repeat(
        self,
        method: str,
        request: AttemptRequest,
        kind: type[M],
        patient_until: float = -inf,
        tolerated: type[HoldfastError] = errors.Passing,
    ) -> M:
        """Outlasts outages, and the `Refusals` that are `tolerated`."""
        loop = self._engine.calls.loop
        refusals = Refusals(self._engine.events, self._key, patient_until)
        while True:
            # The watchdog is meant for the work.
            self._ticket.progress()
            try:
                return await self._call(method, request, kind)
            except (errors.LockLost, errors.Closed):
                raise
            except (errors.Unavailable, tolerated) as error:
                self._trouble = error
                is_outage = isinstance(error, errors.Unavailable)
                pause = PAUSE_SECONDS if is_outage else refusals.tolerate(error)
            # A result does not back off, because a crash meanwhile would repeat its work.
            end = loop.time() + (PAUSE_SECONDS if method == FINISH else pause)
            while (left := end - loop.time()) > 0:
                self._ticket.progress()
                await loop.sleep(min(left, CHECK_SECONDS))

    async def _call(self, method: str, request: AttemptRequest, kind: type[M]) -> M:
        """Takes its turn among the client's calls. Raises `LockLost` if the lock is not held."""
        call = partial(self._engine.calls.unary, method, request, kind)
        if method == FINISH:
            # Only the member decides whether the hold has lasted long enough.
            job = Job(self._engine, call)
        else:
            # The token in the request is its fence.
            job = self._guard._job(lambda _, fences: call(fences=lambda: fences()[:0]))
        try:
            job.start()
            # Before the work, only this can satisfy the watchdog.
            pace = CHECK_SECONDS if method == BEGIN else inf
            while not await self._engine.calls.loop.until(job.changes, job.is_settled, pace):
                self._ticket.progress()
            if not job.is_done:
                job.raise_error()
            return job.result
        finally:
            self._engine.withdraw(job)

    def _warn(self, event: str, what: str, error: HoldfastError) -> None:
        text = f"{what} the record {self._key!r}: {error}"
        self._engine.events.emit(logging.WARNING, event, text, key=self._key)
