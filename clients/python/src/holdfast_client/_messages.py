"""The messages that this client exchanges, with the fields that it uses."""

from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, get_args

from . import _codec

TXN, PUT = "/etcdserverpb.KV/Txn", "/etcdserverpb.KV/Put"
LEASE_GRANT, LEASE_REVOKE = "/etcdserverpb.Lease/LeaseGrant", "/etcdserverpb.Lease/LeaseRevoke"
LEASE_KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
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


class Command(IntEnum):
    ENTER = 1
    LEAVE = 2
    RELAX = 3


class LossCause(IntEnum):
    LEASE_ENDED = 1
    FORCED = 3


# The Session stream, from proto/holdfast/v1/locks.proto.


@dataclass(frozen=True)
class Open:
    owner: Annotated[str, 1] = ""
    ttl_seconds: Annotated[int, 2] = 0


@dataclass(frozen=True)
class Attach:
    lease: Annotated[int, 1] = 0
    epoch: Annotated[int, 2] = 0


@dataclass(frozen=True)
class Ping:
    id: Annotated[int, 1] = 0


@dataclass(frozen=True)
class Want:
    name: Annotated[bytes, 1] = b""
    weight: Annotated[int, 2] = 0
    limit: Annotated[int, 3] = 0
    value: Annotated[bytes, 4] = b""


@dataclass(frozen=True)
class Enter:
    id: Annotated[int, 1] = 0
    wants: Annotated[tuple[Want, ...], 2] = ()
    only_if_free: Annotated[bool, 3] = False


@dataclass(frozen=True)
class Leave:
    id: Annotated[int, 1] = 0


@dataclass(frozen=True)
class Relax:
    id: Annotated[int, 1] = 0
    name: Annotated[bytes, 2] = b""
    weight: Annotated[int, 3] = 0
    limit: Annotated[int, 4] = 0


@dataclass(frozen=True)
class Close:
    pass


@dataclass(frozen=True)
class Attached:
    lease: Annotated[int, 1] = 0
    epoch: Annotated[int, 2] = 0
    ttl_seconds: Annotated[int, 3] = 0


@dataclass(frozen=True)
class Renewed:
    ping_id: Annotated[int, 1] = 0


@dataclass(frozen=True)
class Queued:
    id: Annotated[int, 1] = 0
    token: Annotated[int, 2] = 0


@dataclass(frozen=True)
class Held:
    name: Annotated[bytes, 1] = b""
    key: Annotated[bytes, 2] = b""
    weight: Annotated[int, 3] = 0
    limit: Annotated[int, 4] = 0
    slot: Annotated[int, 5] = 0
    floor: Annotated[int, 6] = 0


@dataclass(frozen=True)
class Granted:
    id: Annotated[int, 1] = 0
    token: Annotated[int, 2] = 0
    revision: Annotated[int, 3] = 0
    places: Annotated[tuple[Held, ...], 4] = ()


@dataclass(frozen=True)
class Place:
    token: Annotated[int, 3] = 0
    owner: Annotated[str, 7] = ""
    value: Annotated[bytes, 19] = b""
    weight: Annotated[int, 16] = 0
    limit: Annotated[int, 17] = 0
    key: Annotated[bytes, 2] = b""


@dataclass(frozen=True)
class Busy:
    id: Annotated[int, 1] = 0
    name: Annotated[bytes, 2] = b""
    holder: Annotated[Place | None, 3] = None
    position: Annotated[int, 4] = 0


@dataclass(frozen=True)
class Refused:
    id: Annotated[int, 1] = 0
    command: Annotated[int, 2] = 0
    reason: Annotated[int, 3] = 0
    message: Annotated[str, 4] = ""


@dataclass(frozen=True)
class Relaxed:
    id: Annotated[int, 1] = 0
    name: Annotated[bytes, 2] = b""
    weight: Annotated[int, 3] = 0
    limit: Annotated[int, 4] = 0


@dataclass(frozen=True)
class Asked:
    id: Annotated[int, 1] = 0
    by: Annotated[str, 2] = ""
    reason: Annotated[str, 3] = ""


@dataclass(frozen=True)
class Lost:
    id: Annotated[int, 1] = 0
    cause: Annotated[int, 2] = 0
    reason: Annotated[str, 3] = ""
    user: Annotated[str, 4] = ""


@dataclass(frozen=True)
class Left:
    id: Annotated[int, 1] = 0


@dataclass(frozen=True)
class Closed:
    pass


@dataclass(frozen=True)
class Move:
    """The member is about to stop."""


# Locks/Watch, and proto/holdfast/v1/elections.proto.


@dataclass(frozen=True)
class WatchRequest:
    name: Annotated[bytes, 1] = b""
    accept_changes: Annotated[bool, 3] = False


@dataclass(frozen=True)
class Lock:
    name: Annotated[bytes, 1] = b""
    holders: Annotated[tuple[Place, ...], 6] = ()
    holder: Annotated[Place | None, 2] = None
    waiters: Annotated[tuple[Place, ...], 3] = ()
    waiting: Annotated[int, 4] = 0
    holding: Annotated[int, 7] = 0


@dataclass(frozen=True)
class WatchResponse:
    lock: Annotated[Lock | None, 2] = None
    synced: Annotated[bool, 3] = False
    joined: Annotated[tuple[Place, ...], 4] = ()
    left: Annotated[tuple[Place, ...], 5] = ()


@dataclass(frozen=True)
class GetRequest:
    name: Annotated[bytes, 1] = b""


@dataclass(frozen=True)
class GetResponse:
    lock: Annotated[Lock | None, 2] = None


@dataclass(frozen=True)
class ProclaimRequest:
    name: Annotated[bytes, 1] = b""
    term: Annotated[int, 2] = 0
    value: Annotated[bytes, 3] = b""


@dataclass(frozen=True)
class ObserveRequest:
    name: Annotated[bytes, 1] = b""
    after_revision: Annotated[int, 2] = 0


@dataclass(frozen=True)
class Header:
    revision: Annotated[int, 3] = 0


@dataclass(frozen=True)
class Leader:
    value: Annotated[bytes, 2] = b""
    term: Annotated[int, 3] = 0
    owner: Annotated[str, 5] = ""


@dataclass(frozen=True)
class Empty:
    pass


@dataclass(frozen=True)
class ObserveResponse:
    header: Annotated[Header | None, 1] = None
    leader: Annotated[Leader | None, 2] = None
    updated: Annotated[Leader | None, 3] = None
    vacant: Annotated[Empty | None, 4] = None


# From proto/holdfast/v1/losses.proto.


class GiveUpCause(IntEnum):
    UNCONFIRMED = 1
    WATCHDOG = 2


@dataclass(frozen=True)
class LostHold:
    name: Annotated[bytes, 1] = b""
    token: Annotated[int, 2] = 0
    cause: Annotated[int, 3] = 0


@dataclass(frozen=True)
class ReportLossesRequest:
    holds: Annotated[tuple[LostHold, ...], 1] = ()


# etcd's API, from proto/etcd.


@dataclass(frozen=True, repr=False)
class AuthenticateRequest:
    name: Annotated[str, 1] = ""
    password: Annotated[str, 2] = ""


@dataclass(frozen=True, repr=False)
class AuthenticateResponse:
    token: Annotated[str, 2] = ""


@dataclass(frozen=True)
class PutRequest:
    key: Annotated[bytes, 1] = b""
    value: Annotated[bytes, 2] = b""
    lease: Annotated[int, 3] = 0


@dataclass(frozen=True)
class DeleteRangeRequest:
    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""


@dataclass(frozen=True)
class DeleteRangeResponse:
    deleted: Annotated[int, 2] = 0


@dataclass(frozen=True)
class RangeRequest:
    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""
    limit: Annotated[int, 3] = 0
    revision: Annotated[int, 4] = 0
    count_only: Annotated[bool, 9] = False


@dataclass(frozen=True)
class KeyValue:
    value: Annotated[bytes, 5] = b""
    key: Annotated[bytes, 1] = b""
    mod_revision: Annotated[int, 3] = 0
    lease: Annotated[int, 6] = 0


@dataclass(frozen=True)
class RangeResponse:
    kvs: Annotated[tuple[KeyValue, ...], 2] = ()
    header: Annotated[Header | None, 1] = None
    more: Annotated[bool, 3] = False


@dataclass(frozen=True)
class RequestOp:
    request_range: Annotated[RangeRequest | None, 1] = None
    request_put: Annotated[PutRequest | None, 2] = None
    request_delete_range: Annotated[DeleteRangeRequest | None, 3] = None
    request_txn: "Annotated[TxnRequest | None, 4]" = None


@dataclass(frozen=True)
class ResponseOp:
    response_range: Annotated[RangeResponse | None, 1] = None


class Target(IntEnum):
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4


@dataclass(frozen=True)
class Compare:
    key: Annotated[bytes, 3] = b""
    target: Annotated[int, 2] = 0
    result: Annotated[int, 1] = 0
    create_revision: Annotated[int | None, 5] = None
    mod_revision: Annotated[int | None, 6] = None
    value: Annotated[bytes | None, 7] = None
    lease: Annotated[int | None, 8] = None


@dataclass(frozen=True)
class TxnRequest:
    success: Annotated[tuple[RequestOp, ...], 2] = ()
    compare: Annotated[tuple[Compare, ...], 1] = ()
    failure: Annotated[tuple[RequestOp, ...], 3] = ()


@dataclass(frozen=True)
class TxnResponse:
    responses: Annotated[tuple[ResponseOp, ...], 3] = ()
    header: Annotated[Header | None, 1] = None
    succeeded: Annotated[bool, 2] = False


@dataclass(frozen=True)
class LeaseGrantRequest:
    ttl: Annotated[int, 1] = 0


@dataclass(frozen=True)
class LeaseRequest:
    id: Annotated[int, 1] = 0


@dataclass(frozen=True)
class LeaseResponse:
    id: Annotated[int, 2] = 0
    ttl: Annotated[int, 3] = 0


@dataclass(frozen=True)
class WatchCreateRequest:
    key: Annotated[bytes, 1] = b""
    range_end: Annotated[bytes, 2] = b""
    start_revision: Annotated[int, 3] = 0


@dataclass(frozen=True)
class KeyWatchRequest:
    create_request: Annotated[WatchCreateRequest | None, 1] = None


@dataclass(frozen=True)
class Event:
    is_delete: Annotated[bool, 1] = False
    kv: Annotated[KeyValue | None, 2] = None


@dataclass(frozen=True)
class KeyWatchResponse:
    canceled: Annotated[bool, 4] = False
    compact_revision: Annotated[int, 5] = 0
    events: Annotated[tuple[Event, ...], 11] = ()


# The members of the two oneofs, in the order of their field numbers.
Request = Open | Attach | Ping | Enter | Leave | Relax | Close
Answer = Queued | Granted | Busy | Refused | Relaxed | Asked | Lost | Left
Response = Attached | Renewed | Answer | Closed | Move

_REQUESTS = {kind: number for number, kind in enumerate(get_args(Request), 1)}
_RESPONSES: dict[int, type[Response]] = dict(enumerate(get_args(Response), 1))


def encode_request(request: Request) -> bytes:
    """Returns the bytes of a SessionRequest."""
    return _codec.sized(_REQUESTS[type(request)], _codec.encode(request))


def decode_response(data: bytes) -> Response | None:
    """Returns the content of a SessionResponse, or None for a kind that this client ignores."""
    for number, raw in _codec.split(data):
        if number in _RESPONSES and isinstance(raw, bytes):
            return _codec.decode(_RESPONSES[number], raw)
    return None
