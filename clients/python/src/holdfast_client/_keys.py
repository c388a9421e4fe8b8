"""Reads and writes of keys, as coroutines of the engine."""

import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from typing import TypeVar

from . import _errors as errors
from . import _messages as pb
from ._calls import Calls
from ._errors import HoldfastError
from ._events import Events
from ._http2 import Metadata
from ._loop import Task
from ._session import Session
from ._settings import to_bytes, to_name, to_text
from ._waiting import Changes

M = TypeVar("M")
Fences = Callable[[], Metadata]
#: Keys with their values. None is a key that is deleted, or does not exist.
Values = Mapping[str, str | bytes | None]

#: The number of keys in a page follows their size.
_FIRST_PAGE_KEYS, _MOST_PAGE_KEYS, _PAGE_BYTES = 4, 10_000, 2 << 20
#: How often a listing starts again after a compaction.
_MOST_LISTINGS = 8
_REPUBLISH_PAUSE_SECONDS = 1.0


def span(prefix: bytes) -> tuple[bytes, bytes]:
    """Returns the first key with this prefix, and the end of their range."""
    stem = prefix.rstrip(b"\xff")
    return prefix or b"\0", stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"


def transaction(changes: Values, expect: Values | None) -> pb.TxnRequest:
    """Checks the arguments of `transact`."""

    def condition(key: bytes, value: str | bytes | None) -> pb.Compare:
        if value is None:
            return pb.Compare(key, pb.Target.CREATE, create_revision=0)
        return pb.Compare(key, pb.Target.VALUE, value=to_bytes("value", value))

    def change(key: bytes, value: str | bytes | None) -> pb.RequestOp:
        if value is None:
            return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key))
        return pb.RequestOp(request_put=pb.PutRequest(key, to_bytes("value", value)))

    return pb.TxnRequest(
        # This read makes even a transaction without changes linearizable.
        tuple(change(to_name("key", key), value) for key, value in changes.items())
        or tuple(pb.RequestOp(pb.RangeRequest(to_name("key", key))) for key in expect or ()),
        tuple(condition(to_name("key", key), value) for key, value in (expect or {}).items()),
    )


class Keys:
    def __init__(self, calls: Calls, session: Session, events: Events) -> None:
        self._calls, self._session, self._events = calls, session, events
        #: The latest write of each key that lives as long as the client.
        self._published: dict[bytes, pb.PutRequest] = {}
        self._republisher: Task[None] | None = None
        self._is_publishing, self._turns = False, Changes()

    async def get(self, key: bytes, fences: Fences) -> bytes | None:
        # A Range alone takes no fence.
        request = pb.TxnRequest((pb.RequestOp(pb.RangeRequest(key)),))
        answer = await self._calls.unary(pb.TXN, request, pb.TxnResponse, fences=fences)
        found = answer.responses[0].response_range if answer.responses else None
        return found.kvs[0].value if found and found.kvs else None

    async def put(self, key: bytes, value: bytes, fences: Fences) -> None:
        await self._write(pb.PUT, pb.PutRequest(key, value), pb.Empty, [key], fences)

    async def delete(self, key: bytes, fences: Fences) -> bool:
        method, request = "/etcdserverpb.KV/DeleteRange", pb.DeleteRangeRequest(key)
        answer = await self._write(method, request, pb.DeleteRangeResponse, [key], fences)
        return answer.deleted > 0

    async def transact(self, request: pb.TxnRequest, fences: Fences) -> bool:
        writes = (step.request_put or step.request_delete_range for step in request.success)
        keys = [write.key for write in writes if write]
        return (await self._write(pb.TXN, request, pb.TxnResponse, keys, fences)).succeeded

    async def range(self, request: pb.RangeRequest) -> pb.RangeResponse:
        return await self._calls.unary("/etcdserverpb.KV/Range", request, pb.RangeResponse)

    async def list(self, prefix: bytes) -> tuple[int, dict[str, bytes]]:
        """Returns a revision, and the keys that had this prefix then."""
        for _ in range(_MOST_LISTINGS):
            generation = self._calls.route.generation
            try:
                listing = await self._pages(*span(prefix))
            except errors.Compacted:
                continue
            if generation == self._calls.route.generation:
                return listing
        raise errors.Unavailable("the history is compacted faster than the keys can be listed")

    async def _pages(self, start: bytes, end: bytes) -> tuple[int, dict[str, bytes]]:
        found: dict[str, bytes] = {}
        revision, limit = 0, _FIRST_PAGE_KEYS
        while True:
            try:
                page = await self.range(pb.RangeRequest(start, end, limit, revision))
            except errors.TooLarge:
                if not (limit := limit // 2):
                    raise
                continue
            revision = revision or (page.header or pb.Header()).revision
            found.update((to_text(pair.key), pair.value) for pair in page.kvs)
            if not page.more or not page.kvs:
                return revision, found
            size = sum(len(pair.key) + len(pair.value) for pair in page.kvs)
            limit = min(8 * limit, limit * _PAGE_BYTES // size + 1, _MOST_PAGE_KEYS)
            start = page.kvs[-1].key + b"\0"

    async def publish(self, key: bytes, value: bytes) -> None:
        with await self._turn():
            request = pb.PutRequest(key, value, await self._session.attached())
            await self._calls.unary(pb.PUT, request, pb.Empty, writes=True)
            self._published[key] = request
        self._republisher = self._republisher or Task(self._calls.loop, self._republish())
        self._republisher.wake()

    async def _write(
        self, method: str, request: object, kind: type[M], keys: Collection[bytes], fences: Fences
    ) -> M:
        """Another write of a published key ends its publication, also if it is in doubt."""
        if self._published.keys().isdisjoint(keys):
            return await self._calls.unary(method, request, kind, writes=True, fences=fences)
        with await self._turn():
            ended = {key: self._published.pop(key) for key in self._published.keys() & keys}
            try:
                answer = await self._calls.unary(method, request, kind, writes=True, fences=fences)
            except HoldfastError as error:
                self._published |= {} if isinstance(error, errors.OutcomeUnknown) else ended
                raise
            if isinstance(answer, pb.TxnResponse) and not answer.succeeded:
                self._published |= ended
            return answer

    async def _turn(self) -> "ExitStack[None]":
        """Waits until no other write of a published key runs. Leaving the result ends the turn."""
        await self._calls.loop.until(self._turns, lambda: not self._is_publishing)
        self._is_publishing = True
        turn: ExitStack[None] = ExitStack()
        turn.callback(self._turns.notify)
        turn.callback(setattr, self, "_is_publishing", False)
        return turn

    def _unpublished(self) -> Collection[bytes]:
        lease = None if self._session.trouble else self._session.lease
        return [key for key, put in self._published.items() if put.lease != lease]

    async def _republish(self) -> None:
        loop, last = self._calls.loop, ""
        while await loop.until(self._session.changes, self._unpublished):
            for key in self._unpublished():
                try:
                    await self._put_again(key, await self._session.attached())
                except errors.Closed:
                    return
                except HoldfastError as error:
                    if not isinstance(error, errors.Unavailable) and last != (last := str(error)):
                        text = f"cannot publish {to_text(key)!r} again: {error}"
                        self._events.emit(logging.WARNING, "unpublished", text)
                    await loop.sleep(_REPUBLISH_PAUSE_SECONDS)

    async def _put_again(self, key: bytes, lease: int) -> None:
        with await self._turn():
            if (old := self._published.get(key)) and old.lease != lease:
                put = pb.PutRequest(key, old.value, lease)
                # With this condition, an attempt that applies late overwrites no newer value.
                is_missing = pb.Compare(key, pb.Target.LEASE, pb.NOT_EQUAL, lease=lease)
                request = pb.TxnRequest((pb.RequestOp(request_put=put),), (is_missing,))
                await self._calls.unary(pb.TXN, request, pb.Empty, writes=True)
                self._published[key] = put
