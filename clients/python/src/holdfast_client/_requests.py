"""The requests of a session: their commands, their answers and their ends. `Machine` adds the rest.

The application names each request by a *handle*. On the wire it has an *id*, and gets a new one
whenever it has to enter its queues again.
"""

from collections import OrderedDict
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf

from . import _errors as errors
from . import _messages as pb
from . import _refusals as refusals
from ._errors import Cause, HoldfastError
from ._search import Attempt
from ._settings import to_text
from ._silence import Silence
from ._steps import (
    Acquire,
    Action,
    Notify,
    Relax,
    Resolve,
    Role,
    Send,
    Use,
)
from ._watchdog import Watchdog

#: Further commands wait in the client, so that a Ping is never behind many of them.
MOST_UNANSWERED = 256
#: They also wait while the unanswered ones have so many bytes of names and values.
_MOST_UNANSWERED_BYTES = 64 << 10
#: The pause before a loop enters again after a refusal that passes.
_REENTER_SECONDS = 0.5


class Phase(Enum):
    IDLE = auto()
    #: There is no stream. Attempts connect, race or back off.
    SEARCHING = auto()
    #: The stream has sent Open, or has won its race, and waits for Attached.
    ATTACHING = auto()
    ATTACHED = auto()
    FINISHED = auto()


@dataclass
class _Request:
    asked_for: Acquire
    #: 0 while it is not entered in the present session.
    id: int = 0
    #: 0 until the application has the grant.
    token: int = 0
    #: The Relax commands without an answer, in order.
    relaxing: list[Relax] = field(default_factory=list)

    @property
    def handle(self) -> int:
        return self.asked_for.handle

    def loss(self, cause: Cause, lost: pb.Lost | None) -> errors.LockLost:
        return loss(self.asked_for.wants, self.asked_for.label, cause, lost)


@dataclass
class StreamState:
    """The state that ends with a stream."""

    attempt: Attempt | None = None
    #: When the unanswered Open, Attach or Ping was sent.
    sent_at: float | None = None
    heard_at: float = -inf
    has_old_password: bool = False
    is_overdue: bool = False
    move_until: float = -inf
    return_until: float = -inf
    #: Whether a fault may have made many clients renew together, and how early the next Ping is.
    may_be_in_step: bool = False
    ping_jitter: float = 0
    close_sent: bool = False
    #: The ids that were reported before Attached.
    named: set[int] = field(default_factory=set)
    #: By id: grants that wait for a confirmed session, and commands.
    grants: dict[int, pb.Granted] = field(default_factory=dict)
    unsent: OrderedDict[int, list[pb.Request]] = field(default_factory=OrderedDict)
    #: By id, the bytes of names and values in the commands without an answer.
    unanswered: dict[int, int] = field(default_factory=dict)
    #: For how long this thread was kept from running since the last renewal was sent.
    starved: float = 0


class Requests:
    """The part of the machine that needs neither the lease nor the search."""

    # Without these, a `Machine` has too many attributes for CPython's fast access to them.
    __slots__ = (
        "_actions",
        "_asking",
        "_by_id",
        "_closing",
        "_holding",
        "_last_id",
        "_leaving",
        "_now",
        "_queued",
        "_receipts",
        "_reenter_at",
        "_requests",
        "_silence",
        "_stream",
        "_unexplained",
        "_users",
        "_watchdog",
        "phase",
    )

    def __init__(self, watchdog: float) -> None:
        self.phase = Phase.IDLE
        self._now = -inf
        self._actions: list[Action] = []
        self._requests: dict[int, _Request] = {}
        self._by_id: dict[int, _Request] = {}
        self._users: set[int] = set()
        #: The handles of the holds that have not ended.
        self._holding: set[int] = set()
        self._watchdog = Watchdog(watchdog)
        self._stream = StreamState()
        self._reenter_at = inf
        self._silence = Silence()
        #: The handles whose callers have had no answer, and those that wait in a queue.
        self._asking: set[int] = set()
        self._queued: set[int] = set()
        #: The waiters whose Explain is yet to be sent.
        self._unexplained: set[int] = set()
        #: By id, the released handles that may still have places; and by handle, their receipts.
        self._leaving: dict[int, int] = {}
        self._receipts: dict[int, list[int]] = {}
        self._closing = False
        self._last_id = 0

    # Commands.

    def _begin(self, event: Acquire | Use) -> None:
        if self._closing:
            self._actions.append(Resolve(event.handle, errors.Closed("the client is closed")))
            return
        if isinstance(event, Use):
            self._users.add(event.handle)
            if self.phase is not Phase.ATTACHED:
                self._ask(event.handle)
        else:
            self._requests[event.handle] = _Request(event)
            self._enter(self._requests[event.handle])
        if self.phase is Phase.IDLE:
            self.phase = Phase.SEARCHING

    def _enter(self, request: _Request) -> None:
        self._ask(request.handle)
        if self.phase is Phase.ATTACHED:
            self._last_id += 1
            request.id = self._last_id
            self._by_id[request.id] = request
            it = request.asked_for
            self._queue(
                pb.Enter(request.id, it.wants, it.only_if_free, it.label, it.kind, it.explain)
            )

    def _leave(self, request: _Request) -> bool:
        """Returns whether it may have places. Without a stream, the next Attach finds them."""
        left, request.id = request.id, 0
        self._asking.discard(request.handle)
        self._queued.discard(request.handle)
        self._stream.grants.pop(left, None)
        if self._by_id.pop(left, None) is None:
            return False
        unsent = self._stream.unsent.pop(left, None)
        if unsent and isinstance(unsent[0], pb.Enter):
            return False
        if self.phase is Phase.ATTACHED:
            self._queue(pb.Leave(left))
        return True

    def _release(self, handle: int) -> None:
        self._users.discard(handle)
        self._asking.discard(handle)
        self._unexplained.discard(handle)
        self._watchdog.forget(handle)
        if request := self._requests.pop(handle, None):
            self._end_hold(request, errors.LockLost("the hold was released", Cause.RELEASED))
            left = request.id
            if self._leave(request):
                self._leaving[left] = handle
                self._receipts[handle] = []
                self._silence.note_call(self._now)

    def _have_left(self, *ids: int) -> None:
        for left in ids:
            self._actions += map(Resolve, self._receipts.pop(self._leaving.pop(left, 0), ()))

    def _await_leave(self, handle: int, receipt: int) -> None:
        if handle in self._receipts:
            self._receipts[handle].append(receipt)
        else:
            self._actions.append(Resolve(receipt))

    def _relax(self, event: Relax) -> None:
        if event.handle not in self._holding:
            self._actions.append(Resolve(event.receipt, errors.LockLost("the hold has ended")))
            return
        request = self._requests[event.handle]
        request.relaxing.append(event)
        self._ask(event.handle)
        if self.phase is Phase.ATTACHED:
            self._queue_relax(request, event)

    def _queue_relax(self, request: _Request, event: Relax) -> None:
        self._queue(pb.Relax(request.id, event.want.name, event.want.weight, event.want.limit))

    def _queue(self, command: pb.Enter | pb.Leave | pb.Relax) -> None:
        self._stream.unsent.setdefault(command.id, []).append(command)
        self._silence.note_call(self._now)

    def _send_commands(self) -> None:
        stream = self._stream
        while stream.unsent and len(stream.unanswered) < MOST_UNANSWERED and not stream.close_sent:
            if sum(stream.unanswered.values()) >= _MOST_UNANSWERED_BYTES:
                return
            sent, commands = stream.unsent.popitem(last=False)
            stream.unanswered[sent] = stream.unanswered.get(sent, 0) + sum(map(_size, commands))
            self._actions += map(Send, commands)

    def _explain(self, handle: int) -> None:
        if (request := self._requests.get(handle)) and not request.token:
            self._unexplained.add(handle)

    def _send_explains(self) -> None:
        """A member may leave these unanswered, so its silence is no sign of a stall."""
        for handle in sorted(self._unexplained & self._queued):
            self._unexplained.remove(handle)
            self._actions.append(Send(pb.Explain(self._requests[handle].id)))

    def _ask(self, handle: int) -> None:
        if handle not in self._asking:
            self._asking.add(handle)
            self._silence.note_call(self._now)

    # Answers.

    def _answer(self, request: _Request, message: pb.Answer) -> None:
        self._asking.discard(request.handle)
        if request.token:
            self._answer_holder(request, message)
            return
        if isinstance(message, pb.Queued):
            self._queued.add(request.handle)
        elif isinstance(message, pb.Granted):
            self._queued.discard(request.handle)
        role = request.asked_for.role
        match message:
            case pb.Granted() if role is not Role.MEMBER:
                self._stream.grants[request.id] = message
            case pb.Lost(cause=pb.LossCause.FORCED) if role is Role.LOCK:
                names = describe(request.asked_for.wants, request.asked_for.label)
                text = f"the wait for {names} was ended by force: {message.reason!r}"
                self._fail_waiter(request, errors.Dismissed(text))
            case pb.Lost(cause=cause) if role is Role.LOCK and cause != pb.LossCause.LEASE_ENDED:
                self._fail_waiter(request, request.loss(Cause.REMOVED, message))
            case pb.Lost() | pb.Asked() if role is Role.LEADER or isinstance(message, pb.Lost):
                self._leave(request)
                self._enter(request)
            case pb.Queued() | pb.Asked():
                self._actions.append(Notify(request.handle, message))
            case pb.Busy() | pb.Refused():
                del self._by_id[request.id]
                if isinstance(message, pb.Busy):
                    self._actions.append(Notify(request.handle, message))
                error = (
                    refusals.busy(message)
                    if isinstance(message, pb.Busy)
                    else refusals.refusal(message)
                )
                if isinstance(error, errors.PermissionDenied):
                    error = refusals.denial(error, request.asked_for.wants)
                self._fail_waiter(request, error)

    def _answer_holder(self, request: _Request, message: pb.Answer) -> None:
        match message:
            case pb.Granted() if message.token == request.token:
                # A Relax that took effect on an earlier stream is not repeated.
                places = {(place.name, place.weight, place.limit) for place in message.places}
                for relax in tuple(request.relaxing):
                    if (relax.want.name, relax.want.weight, relax.want.limit) in places:
                        request.relaxing.remove(relax)
                        self._actions.append(Resolve(relax.receipt))
            case pb.Granted() | pb.Queued():
                self._lose(request, Cause.REMOVED)
            case pb.Lost():
                has_expired = message.cause == pb.LossCause.LEASE_ENDED
                self._lose(request, Cause.SESSION_ENDED if has_expired else Cause.REMOVED, message)
            case pb.Asked():
                self._actions.append(Notify(request.handle, message))
                if request.asked_for.role is Role.LEADER:
                    self._lose(request, Cause.ASKED)
            case pb.Relaxed() | pb.Refused() if request.relaxing:
                refusal = refusals.refusal(message) if isinstance(message, pb.Refused) else None
                self._actions.append(Resolve(request.relaxing.pop(0).receipt, refusal))

    # Ends of requests.

    def _waiters(self) -> list[_Request]:
        return [request for request in self._requests.values() if not request.token]

    def _unentered(self) -> list[_Request]:
        return [request for request in self._waiters() if not request.id]

    def _fail_waiter(self, request: _Request, error: HoldfastError) -> None:
        self._leave(request)
        if isinstance(error, errors.Passing) and request.asked_for.role is not Role.LOCK:
            self._reenter_at = min(self._reenter_at, self._now + _REENTER_SECONDS)
            return
        del self._requests[request.handle]
        self._actions.append(Resolve(request.handle, error))

    def _fail_waiters(self, error: HoldfastError) -> None:
        for request in self._waiters():
            self._fail_waiter(request, error)
        self._actions += (Resolve(user, error) for user in sorted(self._users))
        self._asking -= self._users
        self._users.clear()

    def _lose(self, request: _Request, cause: Cause, message: pb.Lost | None = None) -> None:
        if request.handle in self._holding:
            error = request.loss(cause, message)
            self._end_hold(request, error)
            self._watchdog.note_lost(self._now, request.handle)
            self._actions.append(Resolve(request.handle, error))

    def _lose_all(self, cause: Cause) -> None:
        for handle in sorted(self._holding):
            self._lose(self._requests[handle], cause)

    def _end_hold(self, request: _Request, error: HoldfastError) -> None:
        self._holding.discard(request.handle)
        self._actions += (Resolve(relax.receipt, error) for relax in request.relaxing)
        request.relaxing.clear()


def describe(wants: tuple[pb.Want, ...], label: str = "") -> str:
    """Returns the names of a request and its label, for people."""
    return refusals.labelled(", ".join(repr(to_text(want.name)) for want in wants), label)


def loss(
    wants: tuple[pb.Want, ...], label: str, cause: Cause, lost: pb.Lost | None = None
) -> errors.LockLost:
    """Returns the error for the end of a hold."""
    detail = f" ({lost.reason!r})" if lost and lost.reason else ""
    why = (
        "its work reported no progress to the watchdog" if cause is Cause.WATCHDOG else cause.value
    )
    return errors.LockLost(f"lost {describe(wants, label)}: {why}{detail}", cause)


def _size(command: pb.Request) -> int:
    if not isinstance(command, pb.Enter):
        return 0
    return len(command.label) + sum(len(want.name) + len(want.value) for want in command.wants)
