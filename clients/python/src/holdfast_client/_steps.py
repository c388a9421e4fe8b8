"""The events that a step of the protocol machine takes, and the actions that it returns."""

from dataclasses import dataclass
from enum import Enum, auto

from . import _messages as pb
from ._errors import HoldfastError
from ._search import Attempt
from ._settings import Settings


class Role(Enum):
    #: Asked is reported to the application.
    LOCK = auto()
    #: Asked sends a waiter to the back, and ends a hold.
    LEADER = auto()
    #: Protects no work, so it is never granted, and enters again after any loss.
    MEMBER = auto()
    #: A lock that outlasts alarms and overload, as the two before it do.
    SHARD = auto()


@dataclass(frozen=True)
class Acquire:
    handle: int
    wants: tuple[pb.Want, ...]
    only_if_free: bool = False
    role: Role = Role.LOCK


@dataclass(frozen=True)
class Use:
    """Keeps a session attached even without requests, until `Release`."""

    handle: int


@dataclass(frozen=True)
class Release:
    """The work has returned, or the wait was given up."""

    handle: int


@dataclass(frozen=True)
class Receipt:
    """Asks to resolve `receipt` when the places of the released `handle` are gone."""

    handle: int
    receipt: int


@dataclass(frozen=True)
class Relax:
    handle: int
    want: pb.Want
    receipt: int


@dataclass(frozen=True)
class Progress:
    handle: int


@dataclass(frozen=True)
class Found:
    """The attempt is connected and has its token. `Begin` follows if it is still needed."""

    attempt: Attempt


@dataclass(frozen=True)
class Received:
    attempt: Attempt
    message: pb.Response


@dataclass(frozen=True)
class Failed:
    attempt: Attempt
    error: HoldfastError
    #: Whether the next attempt uses the same connection.
    stays: bool = False


@dataclass(frozen=True)
class Shutdown:
    """Ends all waits and holds, and revokes the lease after the last `Release`."""


@dataclass(frozen=True)
class Replaced:
    """Another cluster has replaced that of the session, and may grant its locks."""


@dataclass(frozen=True)
class Reconfigure:
    """The endpoints or the login have changed."""

    settings: Settings


@dataclass(frozen=True)
class NewPassword:
    """Asks for one attempt to replace the token of an attached stream."""


#: None only lets time pass.
Event = (
    Acquire
    | Use
    | Release
    | Receipt
    | Relax
    | Progress
    | Found
    | Received
    | Failed
    | Shutdown
    | Replaced
    | Reconfigure
    | NewPassword
    | None
)


@dataclass(frozen=True)
class Dial:
    attempt: Attempt


@dataclass(frozen=True)
class Begin:
    attempt: Attempt
    first: pb.Open | pb.Attach


@dataclass(frozen=True)
class Send:
    message: pb.Request


@dataclass(frozen=True)
class Ready:
    attempt: Attempt
    lease: int


@dataclass(frozen=True)
class Overdue:
    """An answer is late. The stream stays, and `Ready` follows if the answer comes."""


@dataclass(frozen=True)
class Disconnect:
    attempt: Attempt
    #: None if a stream that works is replaced.
    error: HoldfastError | None


@dataclass(frozen=True)
class Confirm:
    usable_until: float


@dataclass(frozen=True)
class Notify:
    handle: int
    message: pb.Queued | pb.Granted | pb.Asked


@dataclass(frozen=True)
class Resolve:
    """Ends a wait, a hold or a use with an error, or answers a receipt."""

    handle: int
    error: HoldfastError | None = None


Action = Dial | Begin | Send | Ready | Overdue | Disconnect | Confirm | Notify | Resolve
