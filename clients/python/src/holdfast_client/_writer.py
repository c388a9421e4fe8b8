"""Numbered writes, which the cluster applies at most once, so that they can be repeated.

A write is *in doubt* once an attempt may have been applied. It then keeps its number until a final
response, or ends with `OutcomeUnknown`. Without a writer's lease it has no number, and ends at its
first doubt. proto/holdfast/v1/keys.proto has the protocol. This runs on the thread of the calls.
"""

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import NamedTuple, TypeVar

from . import _clock
from . import _errors as errors
from . import _messages as pb
from ._calls import Calls, Fences, Patience, check_fenced
from ._errors import HoldfastError
from ._http2 import Metadata, Stream
from ._link import Link
from ._loop import Task

M = TypeVar("M")

#: After a refusal, the client does not ask for a lease for so long.
_REFUSED_SECONDS = 5.0
_REFUSALS = (errors.Refused, errors.Unsupported, errors.PermissionDenied, errors.InvalidArgument)


class _Number(NamedTuple):
    lease: int
    number: int
    slot: int
    abandoned: int


@dataclass
class _Write:
    number: _Number | None = None
    is_in_doubt: bool = False


class Writer:
    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        #: The latest lease, which any thread may read, and whether it is believed to exist.
        self.lease, self._has_lease = 0, False
        self._open_at = -inf
        self._opening: Task[None] | None = None
        self._is_closed = False
        self._last_number = self._abandoned = 0
        self._slots = 0
        self._free_slots: list[int] = []
        #: By their tasks.
        self._running: dict[object, _Write] = {}

    async def write(self, method: str, request: object, kind: type[M], fences: Fences = tuple) -> M:
        """Returns the answer within the client's timeout. `fences` is asked before each attempt."""
        calls, task = self._calls, self._calls.loop.current
        write = self._running[task] = _Write()
        patience = Patience(calls)

        async def exchange(link: Link, metadata: Metadata) -> M:
            fenced, was_in_doubt = fences(), write.is_in_doubt
            if write.number:
                metadata += (("holdfast-write", ".".join(map(str, write.number))),)
            with link, link.connection.open(method, metadata + fenced) as stream:
                stream.is_repeatable, write.is_in_doubt = write.number is not None, True
                try:
                    answer = await patience.exchange(stream, request, kind)
                except HoldfastError as error:
                    raise self._judge(write, stream, error, was_in_doubt) from None
            write.is_in_doubt = False
            check_fenced(stream, link.connection, fenced)
            return answer

        async def attempt() -> M:
            await self._open_if_due()
            write.number = write.number or self._next_number()
            return await calls.attempt(exchange)

        try:
            return await calls.persist(attempt)
        except HoldfastError as error:
            if write.is_in_doubt:
                raise errors.OutcomeUnknown(f"the write may or may not apply: {error}") from None
            raise
        finally:
            del self._running[task]
            self._give_back(write)

    def is_in_doubt(self, task: object) -> bool:
        """Whether this task has a write that may have been applied."""
        return task in self._running and self._running[task].is_in_doubt

    async def close(self) -> None:
        """Frees what the cluster remembers of this client's writes. Later ones raise `Closed`."""
        self._is_closed = True
        # The lease also expires by itself.
        with suppress(HoldfastError):
            await self._calls.unary(pb.LEASE_REVOKE, pb.LeaseRequest(self.lease), pb.Empty)

    def _judge(
        self, write: _Write, stream: Stream, error: HoldfastError, was_in_doubt: bool
    ) -> HoldfastError:
        """Returns the error of a failed attempt, and records what it proves."""
        is_outage = isinstance(error, errors.Unavailable)
        is_unclear = is_outage and not isinstance(error, errors.NotApplied)
        write.is_in_doubt = was_in_doubt or is_unclear
        if not write.number:
            return errors.OutcomeUnknown(str(error)) if is_unclear else error
        if isinstance(error, errors.Forgotten):
            if write.number.lease == self.lease:
                self._has_lease, self._open_at = False, -inf
            if was_in_doubt:
                return errors.OutcomeUnknown(str(error))
        elif not isinstance(error, errors.Overtaken) and not _has_final_error(stream):
            return error
        write.is_in_doubt = False
        self._give_back(write)
        return errors.Refused(str(error)) if is_unclear else error

    def _next_number(self) -> _Number | None:
        if not self._has_lease:
            return None
        if not self._free_slots:
            self._free_slots.append(self._slots)
            self._slots += 1
        self._last_number += 1
        return _Number(self.lease, self._last_number, self._free_slots.pop(), self._abandoned)

    def _give_back(self, write: _Write) -> None:
        if number := write.number:
            write.number = None
            self._free_slots.append(number.slot)
            if write.is_in_doubt:
                self._abandoned = max(self._abandoned, number.number)

    async def _open_if_due(self) -> None:
        if _clock.now() >= self._open_at and not self._is_closed:
            if self._opening is None or self._opening.is_done():
                self._opening = Task(self._calls.loop, self._open())
            task = self._opening
            await self._calls.loop.until(task.ended, task.is_done)
            task.result()
        if self._is_closed:
            raise errors.Closed("the client is closed")

    async def _open(self) -> None:
        calls, patience, sent_at = self._calls, Patience(self._calls), _clock.now()

        async def ask(link: Link, metadata: Metadata) -> pb.OpenWriterResponse:
            request = pb.LeaseRequest(self.lease)
            try:
                with link, link.connection.open(pb.OPEN_WRITER, metadata) as stream:
                    return await patience.exchange(stream, request, pb.OpenWriterResponse)
            except errors.UnknownMethod as error:
                raise errors.Unsupported(str(error)) from None

        try:
            opened = await calls.persist(partial(calls.attempt, ask))
        except _REFUSALS:
            self._open_at = _clock.now() + _REFUSED_SECONDS
            return
        self.lease, self._has_lease = opened.lease, True
        self._open_at = sent_at + opened.ttl_seconds / 2


def _has_final_error(stream: Stream) -> bool:
    """A success whose message the connection has lost has the mark too, but no such status."""
    status = stream.metadata.get("grpc-status", "0")
    return status != "0" and "holdfast-write-final" in stream.metadata
