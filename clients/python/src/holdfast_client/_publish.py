"""Keeps published keys present. It runs on the thread of the calls.

A *sweep* reads the lease of each key, in batches. A missing key is restored in two steps:

1. If it is still missing, it is written with a new, temporary lease.
2. If it still has that lease, it is written with the session's.

Without a number, either request can apply late. A late step 2 fails its condition after any
other write. A late step 1 would undo a deletion, so if it is in doubt, its lease is revoked before
the client writes a published key again.

A publish in doubt may apply late or never. So for the rest of that session, sweeps also read
the value, and correct it on the condition that the key was not written since.
"""

import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from . import _errors as errors
from . import _messages as pb
from ._calls import Calls
from ._errors import HoldfastError
from ._events import Events
from ._loop import Routine, Task
from ._session import Session
from ._settings import to_text
from ._waiting import Changes
from ._writer import Writer

M = TypeVar("M")

#: A client with few keys then reads about as often as it renews.
_SWEEP_PAUSE_SECONDS = 3.0
#: It follows each batch that wrote nothing, so the load does not grow with the number of keys.
_BATCH_PAUSE_SECONDS = 0.25
#: A batch fits a member's default limits for a transaction, and a slow link.
_BATCH_KEYS, _BATCH_BYTES = 100, 128 << 10
#: Long enough for both steps. A key outlives a client that ends between them by this much.
_TEMPORARY_TTL_SECONDS = 10


@dataclass
class _Publication:
    value: bytes
    #: The lease with which this client has last written the key.
    lease: int
    #: The lease of the rival that was last logged. 0 is a key without a lease.
    rival: int | None = None
    #: The lease of the last session in which a publish of the key was in doubt.
    doubted_in: int | None = None


class Publisher:
    def __init__(self, calls: Calls, writer: Writer, session: Session, events: Events) -> None:
        self._calls, self._writer, self._session, self._events = calls, writer, session, events
        #: Only the holder of the turn changes these two.
        self._published: dict[bytes, _Publication] = {}
        self._lease_in_doubt = 0
        self._is_writing, self._turns = False, Changes()
        self._sweeper: Task[None] | None = None
        self._is_stopped = False
        #: The refusals of the previous sweep and of this one. One that lasts is logged once.
        self._old_refusals: set[str] = set()
        self._refusals: set[str] = set()

    def stop(self) -> None:
        """A closing client must not restore the keys that end with its session."""
        self._is_stopped = True
        if self._sweeper:
            self._sweeper.cancel()

    def keys_under(self, prefix: bytes) -> list[bytes]:
        return [key for key in self._published if key.startswith(prefix)]

    async def publish(self, key: bytes, value: bytes) -> None:
        """A write in doubt counts as applied, so no sweep brings an older value back."""
        with await self._turn():
            lease = await self._session.attached()
            if self._sweeper is None and not self._is_stopped:
                self._sweeper = Task(self._calls.loop, self._keep_present(lease))
            before = self._published.get(key)
            self._published[key] = _Publication(value, lease, doubted_in=lease)
            try:
                request = pb.PutRequest(key, value, lease)
                await self._writer.write(pb.PUT, request, pb.Empty)
            except errors.OutcomeUnknown:
                raise
            except HoldfastError:
                if before:
                    self._published[key] = before
                else:
                    del self._published[key]
                raise
            self._published[key].doubted_in = before.doubted_in if before else None

    async def overwrite(self, keys: Collection[bytes], write: Callable[[], Routine[M]]) -> M:
        """Runs a write, which ends the publication of its keys if it is applied or in doubt."""
        if self._published.keys().isdisjoint(keys):
            return await write()
        with await self._turn():
            may_apply = True
            try:
                answer = await write()
                may_apply = not isinstance(answer, pb.TxnResponse) or answer.succeeded
                return answer
            except HoldfastError as error:
                may_apply = isinstance(error, errors.OutcomeUnknown)
                raise
            finally:
                if may_apply:
                    for key in keys:
                        self._published.pop(key, None)

    async def _turn(self) -> "ExitStack[None]":
        """Waits until no other write of a published key runs, and no restoration can apply late.

        Leaving the result ends the turn.
        """
        await self._calls.loop.until(self._turns, lambda: not self._is_writing)
        self._is_writing = True
        turn: ExitStack[None] = ExitStack()
        with turn:
            turn.callback(self._turns.notify)
            turn.callback(setattr, self, "_is_writing", False)
            if self._lease_in_doubt:
                await self._revoke(self._lease_in_doubt)
                self._lease_in_doubt = 0
            return turn.pop_all()

    async def _revoke(self, lease: int) -> None:
        try:
            await self._calls.unary(pb.LEASE_REVOKE, pb.LeaseRequest(lease), pb.Empty)
        except errors.Refused as error:
            if not str(error).endswith("lease not found"):
                raise

    async def _keep_present(self, lease: int) -> None:
        while True:
            is_replaced = partial(self._is_replaced, lease)
            await self._calls.loop.until(self._session.changes, is_replaced, _SWEEP_PAUSE_SECONDS)
            lease = self._session.lease
            self._old_refusals, self._refusals = self._refusals, set()
            try:
                for batch in list(self._batches()):
                    await self._session.attached()
                    await self._check(batch)
            except errors.Unavailable:
                # The session logs outages.
                continue
            except HoldfastError as error:
                self._report("the keys", error)

    def _is_replaced(self, lease: int) -> bool:
        return self._session.lease != lease

    def _batches(self) -> Iterator[list[bytes]]:
        batch: list[bytes] = []
        total = 0
        for key, publication in self._published.items():
            size = len(key) + len(publication.value)
            if batch and (len(batch) == _BATCH_KEYS or total + size > _BATCH_BYTES):
                yield batch
                batch, total = [], 0
            batch.append(key)
            total += size
        if batch:
            yield batch

    async def _check(self, keys: Sequence[bytes]) -> None:
        """Halves a batch that is refused, so that one key cannot keep the others away."""
        try:
            if await self._reconcile(keys):
                return
        except (errors.Unavailable, errors.Unauthenticated):
            raise
        except HoldfastError as error:
            if half := len(keys) // 2:
                await self._check(keys[:half])
                await self._check(keys[half:])
            else:
                self._report(repr(to_text(keys[0])), error)
        await self._calls.loop.sleep(_BATCH_PAUSE_SECONDS)

    async def _reconcile(self, keys: Sequence[bytes]) -> bool:
        """Returns whether any key had to be written."""
        # A key with a lease in doubt would look like a rival's. The read itself delays no write.
        (await self._turn()).close()
        found = await self._read(keys)
        with await self._turn():
            lease = await self._session.attached()
            missing, outdated, wrong = [], [], []
            for key in filter(self._published.__contains__, keys):
                publication = self._published[key]
                if key not in found:
                    missing.append(key)
                elif found[key].lease == lease:
                    publication.lease, publication.rival = lease, None
                    differs = found[key].mod_revision and found[key].value != publication.value
                    if differs and publication.doubted_in == lease:
                        wrong.append(key)
                elif found[key].lease == publication.lease:
                    outdated.append(key)
                elif found[key].lease != publication.rival:
                    publication.rival = found[key].lease
                    text = f"another client has written the published key {to_text(key)!r}"
                    text += ": this client restores its value only when the key is missing"
                    self._events.emit(logging.WARNING, "rival", text)
            if missing:
                await self._create(missing)
            if written := missing + outdated:
                await self._put_each(written, lease, self._is_own)
            if wrong:
                await self._put_each(wrong, lease, lambda key: _is_unchanged(found[key]))
            return bool(written or wrong)

    async def _read(self, keys: Sequence[bytes]) -> dict[bytes, pb.KeyValue]:
        """While all keys have the session's lease, only those in doubt get a value and revision."""
        lease = await self._session.attached()
        are_own = tuple(pb.Compare(key, pb.Target.LEASE, lease=lease) for key in keys)
        reads = {key: pb.RequestOp(pb.RangeRequest(key)) for key in keys}
        published = filter(self._published.__contains__, keys)
        doubted = tuple(reads[key] for key in published if self._published[key].doubted_in == lease)
        request = pb.TxnRequest(compare=are_own, success=doubted, failure=tuple(reads.values()))
        answer = await self._calls.unary(pb.TXN, request, pb.TxnResponse)
        own = {key: pb.KeyValue(key=key, lease=lease) for key in keys} if answer.succeeded else {}
        ranges = filter(None, (response.response_range for response in answer.responses))
        return own | {pair.key: pair for found in ranges for pair in found.kvs}

    async def _create(self, keys: Sequence[bytes]) -> None:
        request = pb.LeaseGrantRequest(_TEMPORARY_TTL_SECONDS)
        granted = await self._calls.unary(pb.LEASE_GRANT, request, pb.LeaseResponse)
        self._lease_in_doubt = granted.id
        await self._put_each(keys, granted.id, _is_missing)
        self._lease_in_doubt = 0

    async def _put_each(
        self, keys: Sequence[bytes], lease: int, condition: Callable[[bytes], pb.Compare]
    ) -> None:
        def step(key: bytes) -> pb.RequestOp:
            put = pb.RequestOp(request_put=pb.PutRequest(key, self._published[key].value, lease))
            return pb.RequestOp(request_txn=pb.TxnRequest((put,), (condition(key),)))

        request = pb.TxnRequest(tuple(map(step, keys)))
        await self._writer.write(pb.TXN, request, pb.Empty)
        for key in keys:
            self._published[key].lease = lease

    def _is_own(self, key: bytes) -> pb.Compare:
        return pb.Compare(key, pb.Target.LEASE, lease=self._published[key].lease)

    def _report(self, what: str, error: HoldfastError) -> None:
        if str(error) not in self._old_refusals | self._refusals:
            text = f"cannot keep {what} published: {error}"
            self._events.emit(logging.WARNING, "unpublished", text)
        self._refusals.add(str(error))


def _is_missing(key: bytes) -> pb.Compare:
    return pb.Compare(key, pb.Target.CREATE, create_revision=0)


def _is_unchanged(pair: pb.KeyValue) -> pb.Compare:
    return pb.Compare(pair.key, pb.Target.MOD, mod_revision=pair.mod_revision)
