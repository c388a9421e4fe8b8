"""What the status of a gRPC call means."""

from collections.abc import Mapping
from enum import StrEnum
from urllib.parse import unquote

from . import _errors as errors
from ._errors import HoldfastError
from ._messages import Reason


class _Code(StrEnum):
    OK = "0"
    INVALID_ARGUMENT = "3"
    NOT_FOUND = "5"
    PERMISSION_DENIED = "7"
    RESOURCE_EXHAUSTED = "8"
    FAILED_PRECONDITION = "9"
    OUT_OF_RANGE = "11"
    UNIMPLEMENTED = "12"
    DATA_LOSS = "15"
    UNAUTHENTICATED = "16"


_BY_REASON: dict[str, type[HoldfastError]] = {
    Reason.SESSION_ENDED.name: errors.SessionEnded,
    Reason.UNAUTHENTICATED.name: errors.TokenRefused,
    Reason.STALE_TOKEN.name: errors.StaleToken,
    Reason.NOT_HELD.name: errors.StaleToken,
    Reason.NO_LEADER.name: errors.NoLeader,
    Reason.SUPERSEDED.name: errors.Superseded,
    Reason.TOO_MANY_REQUESTS.name: errors.Overloaded,
    Reason.NO_SPACE.name: errors.Passing,
    Reason.CLUSTER_VERSION.name: errors.Unsupported,
    Reason.WRITE_FORGOTTEN.name: errors.Forgotten,
    Reason.WRITE_OVERTAKEN.name: errors.Overtaken,
}
#: etcd's API has no reasons, so its errors are recognized by the ends of their texts.
_BY_TEXT: dict[str, type[HoldfastError]] = {
    "invalid auth token": errors.TokenRefused,
    "revision of auth store is old": errors.TokenRefused,
    "revision in header is old": errors.TokenRefused,
    "user name is empty": errors.TokenRefused,
    "invalid user ID or password": errors.WrongPassword,
    "no password user": errors.WrongPassword,
    "authentication is not enabled": errors.LoginNotNeeded,
    "stale fencing token": errors.StaleToken,
    "no leader": errors.NoLeader,
    "not supported for learner": errors.NotApplied,
    "too many requests": errors.Overloaded,
    "has been compacted": errors.Compacted,
    "is a future revision": errors.Compacted,
    "database space exceeded": errors.Passing,
}
_BY_CODE: dict[str, type[HoldfastError]] = {
    _Code.UNAUTHENTICATED: errors.TokenRefused,
    _Code.PERMISSION_DENIED: errors.PermissionDenied,
    _Code.INVALID_ARGUMENT: errors.InvalidArgument,
    _Code.OUT_OF_RANGE: errors.InvalidArgument,
    _Code.RESOURCE_EXHAUSTED: errors.TooLarge,
    _Code.FAILED_PRECONDITION: errors.Refused,
    _Code.NOT_FOUND: errors.Refused,
    _Code.DATA_LOSS: errors.Passing,
}
_BY_HTTP: dict[str, type[HoldfastError]] = {
    "401": errors.Unauthenticated,
    "403": errors.PermissionDenied,
}


def error(metadata: Mapping[str, str], has_member: bool = False) -> HoldfastError | None:
    """Returns the error of a call that has ended with these headers and trailers.

    `has_member` means that the client has found its cluster. The refusal of a proxy then passes:
    it is probably being reloaded.
    """
    if (code := metadata.get("grpc-status")) is None:
        http = metadata.get(":status", "")
        refusal = None if has_member else _BY_HTTP.get(http)
        if http in ("404", "501"):
            refusal = errors.UnknownMethod
        return (refusal or errors.Unavailable)(f"the response is not gRPC, but HTTP {http}")
    if code == _Code.OK:
        return None
    text = unquote(metadata.get("grpc-message", "")) or f"gRPC status {code}"
    if cluster := metadata.get("holdfast-cluster"):
        return errors.OtherCluster(text, cluster)
    if code == _Code.UNIMPLEMENTED:
        if "holdfast-reason" in metadata:
            return errors.Unsupported(text)
        # `once` would silently wait for hours if it took such a member for a proxy.
        if text == "unknown method Begin for service holdfast.v1.Jobs":
            return errors.Unsupported(
                "a member is too old to run jobs once for this client: upgrade all members"
            )
        if has_member and text.startswith(("unknown method ", "unknown service ")):
            return errors.TooOld(text)
        if has_member:
            return errors.UnknownMethod(f"a proxy has no route to a member: {text}")
        return errors.Unsupported(
            f"the endpoint is not a member of Holdfast, but perhaps etcd: {text}"
        )
    by_text = next((kind for end, kind in _BY_TEXT.items() if text.endswith(end)), None)
    kind = _BY_REASON.get(metadata.get("holdfast-reason", "")) or by_text
    return (kind or _BY_CODE.get(code, errors.Unavailable))(text)
