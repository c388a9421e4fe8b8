"""The messages that this client exchanges, with the fields that it uses."""

from enum import IntEnum
from typing import Annotated, cast, get_args

from . import _codec
from ._struct import Struct

RANGE, TXN, PUT = "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn", "/etcdserverpb.KV/Put"
OPEN_WRITER = "/holdfast.v1.Keys/OpenWriter"
LEASE_GRANT, LEASE_REVOKE = "/etcdserverpb.Lease/LeaseGrant", "/etcdserverpb.Lease/LeaseRevoke"
REPORT_LOSSES = "/holdfast.v1.Losses/Report"


class Reason(IntEnum):
    """The reasons that this client distinguishes."""

    BAD_REQUEST = 1
    SESSION_ENDED = 2
    SUPERSEDED = 3
    UNKNOWN_ID = 4
    TOO_MANY_REQUESTS = 7
    NOT_HELD = 9
    STALE_TOKEN = 10
    NO_LEADER = 13
    STOPPING = 14
    OUTCOME_UNKNOWN = 15
    NO_SPACE = 16
    CORRUPT = 17
    UNAUTHENTICATED = 18
    PERMISSION_DENIED = 19
    CLUSTER_VERSION = 20
    WRITE_FORGOTTEN = 21
    WRITE_OVERTAKEN = 22


class Command(IntEnum):
    ENTER = 1
    LEAVE = 2
    RELAX = 3


class LossCause(IntEnum):
    LEASE_ENDED = 1
    FORCED = 3


class Kind(IntEnum):
    LOCK = 1
    ELECTION = 2
    ONCE = 3


# The Session stream, from proto/holdfast/v1/locks.proto.


class Open(Struct):
    owner: Annotated[str, 1] = ""
    ttl_seconds: Annotated[int, 2] = 0


class Attach(Struct):
    lease: Annotated[int, 1] = 0
    epoch: Annotated[int, 2] = 0


class Ping(Struct):
    id: Annotated[int, 1] = 0


class Want(Struct):
    name: Annotated[bytes, 1] = b""
    weight: Annotated[int, 2] = 0
    limit: Annotated[int, 3] = 0
    value: Annotated[bytes, 4] = b""


class Enter(Struct):
    id: Annotated[int, 1] = 0
    wants: Annotated[tuple[Want, ...], 2] = ()
    only_if_free: Annotated[bool, 3] = False
    label: Annotated[str, 5] = ""
    kind: Annotated[int, 6] = 0
    explain: Annotated[bool, 7] = False


class Leave(Struct):
    id: Annotated[int, 1] = 0


class Relax(Struct):
    id: Annotated[int, 1] = 0
    name: Annotated[bytes, 2] = b""
    weight: Annotated[int, 3] = 0
    limit: Annotated[int, 4] = 0


class Close(Struct):
    pass


class Explain(Struct):
    id: Annotated[int, 1] = 0


class Attached(Struct):
    lease: Annotated[int, 1] = 0
    epoch: Annotated[int, 2] = 0
    ttl_seconds: Annotated[int, 3] = 0


class Renewed(Struct):
    ping_id: Annotated[int, 1] = 0


class Queued(Struct):
    id: Annotated[int, 1] = 0
    token: Annotated[int, 2] = 0
    obstacle: "Annotated[Busy | None, 3]" = None


class Held(Struct):
    name: Annotated[bytes, 1] = b""
    key: Annotated[bytes, 2] = b""
    weight: Annotated[int, 3] = 0
    limit: Annotated[int, 4] = 0
    slot: Annotated[int, 5] = 0
    floor: Annotated[int, 6] = 0


class Granted(Struct):
    id: Annotated[int, 1] = 0
    token: Annotated[int, 2] = 0
    revision: Annotated[int, 3] = 0
    places: Annotated[tuple[Held, ...], 4] = ()
    obstacle: "Annotated[Busy | None, 5]" = None


class Place(Struct):
    token: Annotated[int, 3] = 0
    owner: Annotated[str, 7] = ""
    value: Annotated[bytes, 19] = b""
    weight: Annotated[int, 16] = 0
    limit: Annotated[int, 17] = 0
    key: Annotated[bytes, 2] = b""
    label: Annotated[str, 22] = ""
    kind: Annotated[int, 23] = 0


class Busy(Struct):
    id: Annotated[int, 1] = 0
    name: Annotated[bytes, 2] = b""
    holder: Annotated[Place | None, 3] = None
    position: Annotated[int, 4] = 0


class Explained(Struct):
    """A Busy that does not end its request."""

    id: Annotated[int, 1] = 0
    name: Annotated[bytes, 2] = b""
    holder: Annotated[Place | None, 3] = None


class Blocking(Struct):
    id: Annotated[int, 1] = 0
    name: Annotated[bytes, 2] = b""
    waited_ms: Annotated[int, 3] = 0
    waiting: Annotated[int, 4] = 0
    gave_up: Annotated[int, 5] = 0
    waiter: Annotated[Place | None, 6] = None


class Refused(Struct):
    id: Annotated[int, 1] = 0
    command: Annotated[int, 2] = 0
    reason: Annotated[int, 3] = 0
    message: Annotated[str, 4] = ""


class Relaxed(Struct):
    id: Annotated[int, 1] = 0
    name: Annotated[bytes, 2] = b""
    weight: Annotated[int, 3] = 0
    limit: Annotated[int, 4] = 0


class Asked(Struct):
    id: Annotated[int, 1] = 0
    by: Annotated[str, 2] = ""
    reason: Annotated[str, 3] = ""


class Lost(Struct):
    id: Annotated[int, 1] = 0
    cause: Annotated[int, 2] = 0
    reason: Annotated[str, 3] = ""
    user: Annotated[str, 4] = ""


class Left(Struct):
    id: Annotated[int, 1] = 0


class Closed(Struct):
    pass


class Move(Struct):
    """The member is about to stop."""


# Locks/Watch, and proto/holdfast/v1/elections.proto.


class WatchRequest(Struct):
    name: Annotated[bytes, 1] = b""
    accept_changes: Annotated[bool, 3] = False


class Lock(Struct):
    name: Annotated[bytes, 1] = b""
    holders: Annotated[tuple[Place, ...], 6] = ()
    holder: Annotated[Place | None, 2] = None
    waiters: Annotated[tuple[Place, ...], 3] = ()
    waiting: Annotated[int, 4] = 0
    holding: Annotated[int, 7] = 0


class WatchResponse(Struct):
    lock: Annotated[Lock | None, 2] = None
    synced: Annotated[bool, 3] = False
    joined: Annotated[tuple[Place, ...], 4] = ()
    left: Annotated[tuple[Place, ...], 5] = ()


class GetRequest(Struct):
    name: Annotated[bytes, 1] = b""


class GetResponse(Struct):
    lock: Annotated[Lock | None, 2] = None


class ObserveRequest(Struct):
    name: Annotated[bytes, 1] = b""
    after_revision: Annotated[int, 2] = 0


class Header(Struct):
    revision: Annotated[int, 3] = 0


class Leader(Struct):
    value: Annotated[bytes, 2] = b""
    term: Annotated[int, 3] = 0
    owner: Annotated[str, 5] = ""


class Empty(Struct):
    pass


class ObserveResponse(Struct):
    header: Annotated[Header | None, 1] = None
    leader: Annotated[Leader | None, 2] = None
    updated: Annotated[Leader | None, 3] = None
    vacant: Annotated[Empty | None, 4] = None


# From proto/holdfast/v1/changes.proto.


class FollowedGroup(Struct):
    name: Annotated[bytes, 1] = b""
    member: Annotated[bytes, 2] = b""
    shards: Annotated[int, 3] = 0


class FollowRequest(Struct):
    group: Annotated[FollowedGroup | None, 3] = None


class GroupUpdate(Struct):
    #: For `_codec.unpack`.
    shards: Annotated[bytes, 3] = b""


class FollowResponse(Struct):
    more: Annotated[bool, 3] = False
    group: Annotated[GroupUpdate | None, 7] = None


# From proto/holdfast/v1/losses.proto.


class GiveUpCause(IntEnum):
    UNCONFIRMED = 1
    WATCHDOG = 2


class LostHold(Struct):
    name: Annotated[bytes, 1] = b""
    token: Annotated[int, 2] = 0
    cause: Annotated[int, 3] = 0


class ReportLossesRequest(Struct):
    holds: Annotated[tuple[LostHold, ...], 1] = ()


# From proto/holdfast/v1/keys.proto. The request has the shape of `LeaseRequest`.


class OpenWriterResponse(Struct):
    lease: Annotated[int, 1] = 0
    ttl_seconds: Annotated[int, 2] = 0


# etcd's API, from proto/etcd.


class AuthenticateRequest(Struct):
    name: Annotated[str, 1] = ""
    password: Annotated[str, 2] = ""

    __repr__ = object.__repr__


class AuthenticateResponse(Struct):
    token: Annotated[str, 2] = ""

    __repr__ = object.__repr__


class PutRequest(Struct):
    key: Annotated[bytes, 1] = b""
    value: Annotated[bytes, 2] = b""
    lease: Annotated[int, 3] = 0
    ignore_lease: Annotated[bool, 6] = False


class DeleteRangeRequest(Struct):
    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""


class DeleteRangeResponse(Struct):
    deleted: Annotated[int, 2] = 0


class RangeRequest(Struct):
    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""
    limit: Annotated[int, 3] = 0
    revision: Annotated[int, 4] = 0
    count_only: Annotated[bool, 9] = False


class KeyValue(Struct):
    value: Annotated[bytes, 5] = b""
    key: Annotated[bytes, 1] = b""
    mod_revision: Annotated[int, 3] = 0
    lease: Annotated[int, 6] = 0


class RangeResponse(Struct):
    kvs: Annotated[tuple[KeyValue, ...], 2] = ()
    header: Annotated[Header | None, 1] = None
    more: Annotated[bool, 3] = False


class RequestOp(Struct):
    request_range: Annotated[RangeRequest | None, 1] = None
    request_put: Annotated[PutRequest | None, 2] = None
    request_delete_range: Annotated[DeleteRangeRequest | None, 3] = None
    request_txn: "Annotated[TxnRequest | None, 4]" = None


class ResponseOp(Struct):
    response_range: Annotated[RangeResponse | None, 1] = None


class Target(IntEnum):
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4


class Compare(Struct):
    key: Annotated[bytes, 3] = b""
    target: Annotated[int, 2] = 0
    result: Annotated[int, 1] = 0
    create_revision: Annotated[int | None, 5] = None
    mod_revision: Annotated[int | None, 6] = None
    value: Annotated[bytes | None, 7] = None
    lease: Annotated[int | None, 8] = None


class TxnRequest(Struct):
    success: Annotated[tuple[RequestOp, ...], 2] = ()
    compare: Annotated[tuple[Compare, ...], 1] = ()
    failure: Annotated[tuple[RequestOp, ...], 3] = ()


class TxnResponse(Struct):
    responses: Annotated[tuple[ResponseOp, ...], 3] = ()
    header: Annotated[Header | None, 1] = None
    succeeded: Annotated[bool, 2] = False


class LeaseGrantRequest(Struct):
    ttl: Annotated[int, 1] = 0


class LeaseRequest(Struct):
    id: Annotated[int, 1] = 0


class LeaseResponse(Struct):
    id: Annotated[int, 2] = 0


class WatchCreateRequest(Struct):
    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""
    start_revision: Annotated[int, 3] = 0


class KeyWatchRequest(Struct):
    create_request: Annotated[WatchCreateRequest | None, 1] = None


class Event(Struct):
    is_delete: Annotated[bool, 1] = False
    kv: Annotated[KeyValue | None, 2] = None


class KeyWatchResponse(Struct):
    canceled: Annotated[bool, 4] = False
    compact_revision: Annotated[int, 5] = 0
    events: Annotated[tuple[Event, ...], 11] = ()


Obstacle = Busy | Explained
#: What the caller of a request receives besides its end.
News = Queued | Granted | Asked | Obstacle | Blocking

# The members of the two oneofs, in the order of their field numbers.
Request = Open | Attach | Ping | Enter | Leave | Relax | Close | Explain
Answer = Queued | Granted | Busy | Refused | Relaxed | Asked | Lost | Left
Response = Attached | Renewed | Answer | Closed | Move | Explained | Blocking

_REQUESTS = get_args(Request)
#: This client ignores the fields 13 and 14.
RESPONSES: tuple[type[Response] | None, ...] = (
    *get_args(Response)[:12],
    None,
    None,
    *get_args(Response)[12:],
)


def encode_request(request: Request) -> bytes:
    """Returns the bytes of a SessionRequest."""
    return _codec.encode_oneof(_REQUESTS, request)


def decode_response(data: _codec.Buffer) -> Response | None:
    """Returns the content of a SessionResponse, or None for a kind that this client ignores."""
    return cast("Response | None", _codec.decode_oneof(RESPONSES, data))
