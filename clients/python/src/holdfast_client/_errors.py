"""The exceptions of this package."""

from enum import Enum


class HoldfastError(Exception):
    """The base of all errors of this package."""


class Busy(HoldfastError):
    """The lock was not free, or not granted within `wait`. The request has left the queue.

    `owner`, `token` and `label` describe the first holder. They are None if there is none, or if
    the cluster has not named it before the end of the wait. A holder without a label has "".
    """

    def __init__(
        self,
        message: str,
        owner: str | None = None,
        token: int | None = None,
        label: str | None = None,
    ) -> None:
        super().__init__(message)
        self.owner = owner
        self.token = token
        self.label = label


class Cause(Enum):
    """Why a hold has ended."""

    UNCONFIRMED = "no member confirmed the session in time"
    WATCHDOG = "work of this client reported no progress, so the session was not renewed"
    SESSION_ENDED = "the session has expired or was revoked"
    REMOVED = "another client removed it"
    FORKED = "it belongs to the parent of this process"
    RELEASED = "it was released"
    ASKED = "another client asked for it"
    MOVED = "this member no longer owns the shard"
    CLOSED = "the client was closed"


class LockLost(HoldfastError):
    """The hold has ended, and the work must stop, or a waiter was removed from its queue.

    This is final; `cause` has the reason.
    """

    def __init__(self, message: str, cause: Cause = Cause.REMOVED) -> None:
        super().__init__(message)
        self.cause = cause


class StaleToken(LockLost):
    """A fenced call was refused because its hold has ended. The call had no effect."""


class Cancelled(HoldfastError):
    """The application has called `cancel()`."""


class Closed(HoldfastError):
    """The client is closed."""


class Unavailable(HoldfastError):
    """No member responded in time. A write has had no effect, unless this is `OutcomeUnknown`."""


class OutcomeUnknown(Unavailable):
    """A write had no final response before its time or its lock ended, and may have taken effect.

    It may still do so, but not after a later write of this client, unless the cluster version is
    below 7. So repeat a write that is idempotent. Otherwise read the key, and use
    `compare_and_swap`, which also shuts the first write out.
    """


class StillHeld(HoldfastError):
    """`close()` has waited in vain for work. Its locks stay held until it returns."""


class Unauthenticated(HoldfastError):
    """The cluster requires credentials, or has rejected the user or the password."""


class PermissionDenied(HoldfastError):
    """The user lacks a permission."""


class InvalidArgument(HoldfastError, ValueError):
    """An argument or a setting is invalid."""


class Unsupported(HoldfastError):
    """The client cannot keep its promises here.

    The endpoint is etcd or a proxy that removes metadata, the cluster is too old, or this process
    cannot run the client's threads.
    """


class Refused(HoldfastError):
    """The cluster has refused the call for another reason, such as a limit or a full disk."""


class Exhausted(HoldfastError):
    """All attempts for an id of `once` have failed or crashed. This call has run no work."""


class Unrecorded(HoldfastError):
    """The work of `once` has succeeded, but its record may not show that, so it may be repeated."""


class Dismissed(LockLost):
    """Internal: a waiter was removed by force, so not even `once` queues again."""


class NotApplied(Unavailable):
    """Internal: the call certainly had no effect, so even a write can be repeated."""


class NoLeader(NotApplied):
    """Internal: the member has no leader."""


class Superseded(NotApplied):
    """Internal: the session was attached with the same or a higher epoch."""


class TokenRefused(NotApplied):
    """Internal: the token of the login has expired."""


class WrongPassword(Unauthenticated):
    """Internal: a login has failed for its user or its password."""


class LoginNotNeeded(Refused):
    """Internal: the cluster does not use authentication."""


class SessionEnded(Unavailable):
    """Internal: the session is gone, with all its places."""


class Overloaded(NotApplied):
    """Internal: the member sheds load."""


class Spent(NotApplied):
    """Internal: the member is healthy, but the call needs a new connection."""


class Renumbered(NotApplied):
    """Internal: the member is healthy, but cannot apply a write with this number."""


class Forgotten(Renumbered):
    """Internal: the cluster cannot show whether an earlier attempt of the write was applied."""


class Overtaken(Renumbered):
    """Internal: no attempt with this number was or will be applied."""


class UnknownMethod(Unavailable):
    """Internal: a proxy has no route for the call, or the member is too old for it."""


class TooOld(UnknownMethod):
    """Internal: a member has responded that it does not know the call."""


class OtherCluster(NotApplied):
    """Internal: the member belongs to `cluster`, for which the call was not meant."""

    def __init__(self, message: str, cluster: str = "") -> None:
        super().__init__(message)
        self.cluster = cluster


class Silent(Unavailable):
    """Internal: nothing has arrived in time."""


class Passing(Refused):
    """Internal: an alarm or overload, which loops outlast."""


class Compacted(Refused):
    """Internal: the cluster does not have this revision."""


class TooLarge(Refused):
    """Internal: the request or its answer exceeds a limit."""
