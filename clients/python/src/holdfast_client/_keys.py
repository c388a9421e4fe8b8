"""Reads and writes of keys, as coroutines of the engine."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TypeVar

from . import _errors as errors
from . import _messages as pb
from ._calls import Calls, Fences
from ._events import Events
from ._publish import Publisher
from ._session import Session
from ._settings import to_bytes, to_name, to_text
from ._writer import Writer

M = TypeVar("M")
#: Keys with their values. None is a key that is deleted, or does not exist.
Values = Mapping[str, str | bytes | None]

#: The number of keys in a page follows their size and the speed of the link. Below the least
#: size, the time of a page is mostly latency, which a smaller one would not cure.
_MOST_PAGE_KEYS, _LEAST_PAGE_BYTES, _MOST_PAGE_BYTES = 10_000, 32 << 10, 2 << 20
#: Half of the shortest limit for a read.
_PAGE_SECONDS = 1.0
#: A page has at most so many times the keys of the previous one: at first, and after a failure.
_GROWTH, _CAUTIOUS_GROWTH = 8, 2
#: The first page has one key. If that is small, the second has so many, to end most listings.
_SECOND_PAGE_KEYS = 128
#: How often a listing starts again after a compaction.
_MOST_LISTINGS = 8
#: An error names at most so many keys.
_MOST_NAMED_KEYS = 8
_DELETE = "/etcdserverpb.KV/DeleteRange"
#: It refuses a range that has a place of a lock, or a record of `once`.
_GUARDED_DELETE = "/holdfast.v1.Keys/DeleteRange"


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


@contextmanager
def needing(right: str, names: Sequence[bytes]) -> Iterator[None]:
    """Adds the right that a call needs to its `PermissionDenied`."""
    try:
        yield
    except errors.PermissionDenied as error:
        shown = ", ".join(repr(to_text(name)) for name in names[:_MOST_NAMED_KEYS])
        rest = " and others" if len(names) > _MOST_NAMED_KEYS else ""
        raise errors.PermissionDenied(f"{error}: the user needs {right} {shown}{rest}") from None


class Keys:
    def __init__(self, calls: Calls, session: Session, events: Events) -> None:
        self._calls = calls
        self.writer = Writer(calls)
        self.publisher = Publisher(calls, self.writer, session, events)

    async def get(self, key: bytes, fences: Fences) -> bytes | None:
        # A Range alone takes no fence.
        request = pb.TxnRequest((pb.RequestOp(pb.RangeRequest(key)),))
        with needing("read on the key", [key]):
            answer = await self._calls.unary(pb.TXN, request, pb.TxnResponse, fences=fences)
        found = answer.responses[0].response_range if answer.responses else None
        return found.kvs[0].value if found and found.kvs else None

    async def put(self, key: bytes, value: bytes, fences: Fences) -> None:
        with needing("write on the key", [key]):
            await self._write(pb.PUT, pb.PutRequest(key, value), pb.Empty, [key], fences)

    async def delete(self, key: bytes, fences: Fences) -> bool:
        request = pb.DeleteRangeRequest(key)
        with needing("write on the key", [key]):
            answer = await self._write(_DELETE, request, pb.DeleteRangeResponse, [key], fences)
        return answer.deleted > 0

    async def delete_prefix(self, prefix: bytes, force: bool, fences: Fences) -> int:
        request, keys = pb.DeleteRangeRequest(*span(prefix)), self.publisher.keys_under(prefix)
        method = _DELETE if force else _GUARDED_DELETE
        try:
            with needing("write on the prefix", [prefix]):
                answer = await self._write(method, request, pb.DeleteRangeResponse, keys, fences)
        except (errors.Refused, errors.Unsupported) as refusal:
            if force or type(refusal) not in (errors.Refused, errors.Unsupported):
                raise
            raise type(refusal)(f"{refusal}; force=True deletes without that check") from None
        return answer.deleted

    async def transact(self, request: pb.TxnRequest, fences: Fences) -> bool:
        writes = (step.request_put or step.request_delete_range for step in request.success)
        keys = [write.key for write in writes if write]
        touched = sorted({*keys, *(condition.key for condition in request.compare)})
        with needing("readwrite on the keys", touched):
            if not keys:
                reading = self._calls.unary(pb.TXN, request, pb.TxnResponse, fences=fences)
                return (await reading).succeeded
            return (await self._write(pb.TXN, request, pb.TxnResponse, keys, fences)).succeeded

    async def range(self, request: pb.RangeRequest) -> pb.RangeResponse:
        return await self._calls.unary(pb.RANGE, request, pb.RangeResponse)

    async def list(self, prefix: bytes) -> tuple[int, dict[str, bytes]]:
        """Returns a revision, and the keys that had this prefix then."""
        for _ in range(_MOST_LISTINGS):
            generation = self._calls.generation
            try:
                with needing("read on the prefix", [prefix]):
                    listing = await self._pages(*span(prefix))
            except errors.Compacted:
                continue
            if generation == self._calls.generation:
                return listing
        raise errors.Unavailable("the history is compacted faster than the keys can be listed")

    async def _pages(self, start: bytes, end: bytes) -> tuple[int, dict[str, bytes]]:
        found: dict[str, bytes] = {}
        revision, limit, growth = 0, 1, _SECOND_PAGE_KEYS
        while True:
            began = self._calls.loop.time()
            try:
                page = await self.range(pb.RangeRequest(start, end, limit, revision))
            except (errors.TooLarge, errors.Unavailable):
                # Only the failure of a single key shows that the size was not the cause.
                if limit == 1:
                    raise
                limit, growth = 1, _CAUTIOUS_GROWTH
                continue
            took = self._calls.loop.time() - began
            revision = revision or (page.header or pb.Header()).revision
            found.update((to_text(pair.key), pair.value) for pair in page.kvs)
            if not page.more or not page.kvs:
                return revision, found
            size = sum(len(pair.key) + len(pair.value) for pair in page.kvs)
            limit, growth = (
                min(growth * limit, _fitting_keys(limit, size, took)),
                min(growth, _GROWTH),
            )
            start = page.kvs[-1].key + b"\0"

    async def publish(self, key: bytes, value: bytes) -> None:
        with needing("readwrite on the key", [key]):
            await self.publisher.publish(key, value)

    async def _write(
        self, method: str, request: object, kind: type[M], keys: Collection[bytes], fences: Fences
    ) -> M:
        write = partial(self.writer.write, method, request, kind, fences)
        return await self.publisher.overwrite(keys, write)


def _fitting_keys(keys: int, size_bytes: int, seconds: float) -> int:
    """Returns how many keys fit into a page, judging by the previous one."""
    in_time = size_bytes * _PAGE_SECONDS / seconds if seconds > 0 else _MOST_PAGE_BYTES
    room = min(max(in_time, _LEAST_PAGE_BYTES), _MOST_PAGE_BYTES)
    return min(max(int(keys * room / size_bytes), 1), _MOST_PAGE_KEYS)
