"""The events that a step of the protocol machine takes, and the actions that it returns."""

from enum import Enum, auto

from . import _messages as pb
from ._errors import HoldfastError
from ._search import Attempt
from ._settings import Endpoint, Settings
from ._struct import Struct


class Role(Enum):
    #: Asked is reported to the application.
    LOCK = auto()
    #: Asked sends a waiter to the back, and ends a hold.
    LEADER = auto()
    #: Protects no work, so it is never granted, and enters again after any loss.
    MEMBER = auto()
    #: A lock that outlasts alarms and overload, as the two before it do.
    SHARD = auto()


class Acquire(Struct):
    handle: int
    wants: tuple[pb.Want, ...]
    only_if_free: bool = False
    role: Role = Role.LOCK
    label: str = ""
    kind: pb.Kind = pb.Kind.LOCK
    #: Whether Queued and Granted name the obstacle.
    explain: bool = False


class Explain(Struct):
    """Asks for the present obstacle of a waiter, as soon as that is queued."""

    handle: int


class Use(Struct):
    """Keeps a session attached even without requests, until `Release`."""

    handle: int


class Release(Struct):
    """The work has returned, or the wait was given up."""

    handle: int


class Receipt(Struct):
    """Asks to resolve `receipt` when the places of the released `handle` are gone."""

    handle: int
    receipt: int


class Relax(Struct):
    handle: int
    want: pb.Want
    receipt: int


class Found(Struct):
    """The attempt is connected and has its token. `Begin` follows if it is still needed."""

    attempt: Attempt


class Received(Struct):
    attempt: Attempt
    message: pb.Response


class Failed(Struct):
    attempt: Attempt
    error: HoldfastError
    #: Whether the next attempt uses the same connection.
    stays: bool = False


class Heartbeat(Struct):
    attempt: Attempt


class Checked(Struct):
    """Ends a `Check`, or reports that of the calls. With a `winner`, the member has stalled."""

    attempt: Attempt
    winner: Endpoint | None = None


class Shutdown(Struct):
    """Ends all waits and holds, and revokes the lease after the last `Release`."""


class Replaced(Struct):
    """Another cluster has replaced that of the session, and may grant its locks."""


class Reconfigure(Struct):
    """The endpoints or the login have changed."""

    settings: Settings


class NewPassword(Struct):
    """Asks for one attempt to replace the token of an attached stream."""


#: None only lets time pass.
Event = (
    Acquire
    | Explain
    | Use
    | Release
    | Receipt
    | Relax
    | Found
    | Received
    | Failed
    | Heartbeat
    | Checked
    | Shutdown
    | Replaced
    | Reconfigure
    | NewPassword
    | None
)


class Dial(Struct):
    attempt: Attempt


class Begin(Struct):
    attempt: Attempt
    first: pb.Open | pb.Attach


class Check(Struct):
    """The member of this attempt or stream is silent. `Checked` follows, unless that ends first."""

    attempt: Attempt


class Send(Struct):
    message: pb.Request


class Ready(Struct):
    attempt: Attempt
    lease: int


class Overdue(Struct):
    """An answer is late. The stream stays, and `Ready` follows if the answer comes."""


class Disconnect(Struct):
    attempt: Attempt
    #: None if a stream that works is replaced.
    error: HoldfastError | None


class Confirm(Struct):
    usable_until: float


class Notify(Struct):
    handle: int
    message: pb.News


class Resolve(Struct):
    """Ends a wait, a hold or a use with an error, or answers a receipt."""

    handle: int
    error: HoldfastError | None = None


class Evicted(Struct):
    """The watchdog has released a hold whose work has not returned."""

    handle: int


Action = (
    Dial
    | Begin
    | Check
    | Send
    | Ready
    | Overdue
    | Disconnect
    | Confirm
    | Notify
    | Resolve
    | Evicted
)
