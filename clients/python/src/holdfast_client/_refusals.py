"""The errors for the commands of a session that a member has not carried out."""

from . import _errors as errors
from . import _messages as pb
from ._errors import HoldfastError
from ._settings import to_text


def labelled(subject: str, label: str) -> str:
    """Appends a label, if there is one, to the quoted name of a lock or an owner."""
    return f"{subject} (label {label!r})" if label else subject


def busy(message: pb.Obstacle) -> errors.Busy:
    name, holder = to_text(message.name), message.holder
    if holder is None:
        return errors.Busy(f"{name!r} is not free")
    owner = labelled(repr(holder.owner), holder.label)
    text = f"{name!r} is held by {owner} with token {holder.token}"
    return errors.Busy(text, holder.owner, holder.token, holder.label)


def refusal(message: pb.Refused) -> HoldfastError:
    kinds: dict[int, type[HoldfastError]] = {
        pb.Reason.BAD_REQUEST: errors.InvalidArgument,
        pb.Reason.PERMISSION_DENIED: errors.PermissionDenied,
        pb.Reason.CLUSTER_VERSION: errors.Unsupported,
        pb.Reason.NO_SPACE: errors.Passing,
        pb.Reason.CORRUPT: errors.Passing,
        pb.Reason.TOO_MANY_REQUESTS: errors.Passing,
    }
    return kinds.get(message.reason, errors.Refused)(message.message)


def denial(error: HoldfastError, wants: tuple[pb.Want, ...]) -> errors.PermissionDenied:
    prefixes = " and ".join(repr(f"{to_text(want.name)}/") for want in wants)
    return errors.PermissionDenied(f"{error}: the user needs readwrite on the prefix {prefixes}")


def doubt(message: pb.Refused) -> HoldfastError | None:
    """Returns the error of a refusal that only a new stream can mend."""
    match message.reason:
        case pb.Reason.SESSION_ENDED:
            return errors.SessionEnded(message.message)
        case (
            pb.Reason.SUPERSEDED
            | pb.Reason.NO_LEADER
            | pb.Reason.STOPPING
            | pb.Reason.OUTCOME_UNKNOWN
        ):
            return errors.Unavailable(message.message)
    # A place that stayed would block its queue for as long as the session lives.
    if message.command == pb.Command.LEAVE and message.reason != pb.Reason.UNKNOWN_ID:
        return errors.Unavailable(message.message)
    return None
