"""Requests and guards, without the waiting, which differs between threads and asyncio."""

import threading
from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import Generic, TypeVar

from . import _clock
from . import _errors as errors
from . import _machine as machine
from . import _messages as pb
from ._engine import Changes, Engine, Pending
from ._errors import Cause, HoldfastError, InvalidArgument
from ._jobs import Unary
from ._machine import Role
from ._settings import seconds, to_bytes, to_name, to_text, whole
from ._transport import Metadata

T = TypeVar("T")

#: The limit of a read lock, which is also the greatest.
SHARED = 2**32 - 1
_MOST_NAMES = 16
#: A message that the member cannot read would end the stream that all holds share.
_LARGEST_REQUEST_BYTES = 1 << 20
#: After these the places are kept until the work returns, so it can still save its state.
_ORDERLY = (Cause.ASKED, Cause.MOVED, Cause.CLOSED)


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

    def __post_init__(self) -> None:
        if not 1 <= len(self.wants) <= _MOST_NAMES:
            raise InvalidArgument(f"give 1 to {_MOST_NAMES} names, not {len(self.wants)}")
        if len({want.name for want in self.wants}) < len(self.wants):
            raise InvalidArgument(f"the names must differ: {machine.describe(self.wants)}")
        if sum(len(want.name) + len(want.value) for want in self.wants) > _LARGEST_REQUEST_BYTES:
            raise InvalidArgument("the names and values of a request must not exceed 1 MiB")


def want(name: str, limit: int = 1, weight: int = 1, value: str | bytes = b"") -> pb.Want:
    """Checks the arguments for one place."""
    whole("weight", weight, whole("limit", limit, SHARED))
    return pb.Want(to_name("name", name), weight, limit, to_bytes("value", value))


class Ticket(Pending):
    """One acquisition, from the wait to the release. `error` is set when it has ended."""

    def __init__(self, engine: Engine, spec: Spec, changes: Changes | None = None) -> None:
        super().__init__(engine, changes)
        self.spec = spec
        self.token = 0
        self.places: dict[str, Place] = {}
        self.asked: Ask | None = None
        self.is_released = False
        self.thread = threading.current_thread()
        #: The thread or task that has the guard outside a `with` block.
        self.keeper: object = None
        self._was_queued = False
        self._is_progress_posted = False

    @property
    def patience(self) -> float:
        """How long to wait for `is_answered`."""
        return self.spec.wait or self.engine.settings.timeout

    def enter(self) -> None:
        event = machine.Acquire(self.handle, self.spec.wants, self.spec.wait == 0, self.spec.role)
        self.engine.submit(self, event)

    def notice(self, message: pb.Queued | pb.Granted | pb.Asked) -> None:
        match message:
            case pb.Queued():
                self._was_queued = True
                return
            case pb.Asked(_, by, reason):
                self.asked = Ask(by, reason)
            case pb.Granted(_, token, _, places):
                self.places = {
                    to_text(held.name): Place(held.slot, held.floor, held.weight, held.limit)
                    for held in places
                }
                self.token = token
        self.changes.notify()

    def is_answered(self) -> bool:
        return bool(self.token) or self.error is not None

    def check_granted(self) -> None:
        """Raises why the wait has failed, unless the hold is valid."""
        if self.token or self.error:
            self.check()
            return
        names, trouble = machine.describe(self.spec.wants), self.engine.trouble
        if self.spec.wait == 0 or (trouble and not self._was_queued):
            why = trouble or "the request is still in progress"
            raise errors.Unavailable(f"no answer for {names} within {self.patience} s: {why}")
        raise errors.Busy(f"{names} was not granted within {self.patience} s")

    def has_ended(self) -> bool:
        """Reads the clock, so the answer is right even if the engine's thread has not run."""
        if self.error is None and self.token:
            if self.engine.is_inherited():
                self.end(Cause.FORKED)
            elif _clock.now() >= self.engine.usable_until:
                self.end(Cause.UNCONFIRMED)
        return self.error is not None

    def check(self) -> None:
        if self.has_ended():
            self.raise_error()

    def end(self, cause: Cause) -> None:
        """Tells the work to stop. The places stay until `release`."""
        self.resolve(machine.loss(self.spec.wants, cause))

    def release(self) -> bool:
        """Leaves the queues. Returns whether the hold had ended before this first release."""
        try:
            was_lost = self.has_ended() and not self.is_released
            self.is_released = True
            self.end(Cause.RELEASED)
        finally:
            self.engine.withdraw(self)
        return was_lost

    def progress(self) -> None:
        if self.engine.settings.watchdog < inf and not self._is_progress_posted:
            self._is_progress_posted = True
            self.engine.post(self._report_progress)

    def _report_progress(self) -> None:
        self._is_progress_posted = False
        self.engine.step(machine.Progress(self.handle))

    def only_reports_end(self, error: BaseException | None) -> bool:
        """Whether `error` is no more than the work's reaction to the end of this hold."""
        if isinstance(error, BaseExceptionGroup):
            return all(self.only_reports_end(inner) for inner in error.exceptions)
        was_released = isinstance(self.error, errors.LockLost) and (
            self.error.cause is Cause.RELEASED
        )
        is_report = isinstance(error, errors.LockLost | errors.Cancelled)
        return is_report and self.has_ended() and not was_released


class Blocks(Generic[T]):
    """The open `with` blocks of one lock object, which threads or tasks may share."""

    def __init__(self) -> None:
        self.by_user: dict[object, T] = {}

    def check_free(self, user: object) -> None:
        if user in self.by_user:
            raise RuntimeError("locks are not reentrant: pass the guard to the inner code")

    def pop(self, user: object) -> T:
        """Returns the block of `user`, or the only block, which a framework may end elsewhere."""
        if user not in self.by_user:
            if len(self.by_user) != 1:
                raise RuntimeError("a shared lock object must be left where it was entered")
            (user,) = self.by_user
        return self.by_user.pop(user)


class Guard:
    """What the guards of threads and of asyncio have in common."""

    def __init__(self, ticket: Ticket, client: object) -> None:
        self._ticket = ticket
        # An unreferenced client closes itself.
        self._client = client

    def __repr__(self) -> str:
        names, state = machine.describe(self._ticket.spec.wants), "held" if self.valid else "ended"
        return f"<{type(self).__name__} {names}, token {self.token}, {state}>"

    @property
    def name(self) -> str:
        """The name of the lock; of several, the first that was given."""
        return to_text(self._ticket.spec.wants[0].name)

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
        return not self._ticket.has_ended()

    @property
    def asked(self) -> Ask | None:
        """The latest request of another client to release. The holder decides."""
        return self._ticket.asked

    def check(self) -> None:
        """Raises `LockLost`, or `Cancelled` after `cancel()`, unless the guard is `valid`."""
        self._ticket.check()

    def progress(self) -> None:
        """Reports to the client's `watchdog` that the work is alive."""
        self._ticket.progress()

    def release(self) -> None:
        """Releases the hold without waiting for the cluster. Later calls do nothing.

        Raises `LockLost` if the hold had ended before, because the work was then unprotected.
        """
        if self._release():
            self._ticket.raise_error()

    def _release(self) -> bool:
        return self._ticket.release()

    def _fences(self) -> Metadata:
        ticket = self._ticket
        cause = None
        if ticket.engine.is_inherited():
            cause = Cause.FORKED
        elif ticket.is_released:
            cause = Cause.RELEASED
        elif ticket.has_ended() and isinstance(ticket.error, errors.LockLost):
            cause = ticket.error.cause
        if cause and cause not in _ORDERLY:
            raise errors.StaleToken(str(machine.loss(ticket.spec.wants, cause)), cause)
        return tuple(
            (
                "holdfast-fence-bin" if place.limit == 1 else "holdfast-fence-shared-bin",
                b"%s=%d" % (to_bytes("name", name), ticket.token),
            )
            for name, place in ticket.places.items()
        )

    def _note_refusal(self, error: HoldfastError | None, places: Mapping[str, Place]) -> None:
        # A downgrade makes the exclusive fence of a call in flight stale, but not the hold.
        if isinstance(error, errors.StaleToken) and places is self._ticket.places:
            self._ticket.end(Cause.REMOVED)

    def _get(self, key: str | bytes) -> Unary[pb.TxnResponse]:
        request = pb.TxnRequest((pb.RequestOp(pb.RangeRequest(to_name("key", key))),))
        method = "/etcdserverpb.KV/Txn"
        return Unary(self._ticket.engine, method, request, pb.TxnResponse, self._fences())

    def _put(self, key: str | bytes, value: str | bytes) -> Unary[pb.Empty]:
        request = pb.PutRequest(to_name("key", key), to_bytes("value", value))
        return Unary(self._ticket.engine, "/etcdserverpb.KV/Put", request, pb.Empty, self._fences())

    def _delete(self, key: str | bytes) -> Unary[pb.DeleteRangeResponse]:
        request = pb.DeleteRangeRequest(to_name("key", key))
        method = "/etcdserverpb.KV/DeleteRange"
        return Unary(self._ticket.engine, method, request, pb.DeleteRangeResponse, self._fences())

    def _proclaim(self, value: str | bytes) -> Unary[pb.Empty]:
        self._fences()
        if self.places[self.name].limit > 1:
            raise InvalidArgument(f"only an exclusive holder of {self.name!r} can proclaim")
        name = self._ticket.spec.wants[0].name
        request = pb.ProclaimRequest(name, self.token, to_bytes("value", value))
        return Unary(self._ticket.engine, "/holdfast.v1.Elections/Proclaim", request, pb.Empty)

    def _relax(self, receipt: Pending, name: str | None, limit: int, weight: int) -> None:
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
        receipt.engine.submit(receipt, machine.Relax(self._ticket.handle, relaxed, receipt.handle))

    def _check_relaxed(self, receipt: Pending) -> None:
        if not receipt.is_done:
            receipt.raise_error()
            raise errors.Unavailable("no answer in time: treat the hold as relaxed")

    def _has_ask_or_ended(self) -> bool:
        return self.asked is not None or not self.valid


def value_of(answer: pb.TxnResponse) -> bytes | None:
    """Returns the value in the answer to a fenced get."""
    found = answer.responses[0].response_range if answer.responses else None
    return found.kvs[0].value if found and found.kvs else None


def spec(wait: float | None, *wants: pb.Want) -> Spec:
    """Checks the arguments for a request of the application."""
    return Spec(wants, seconds("wait", wait))
