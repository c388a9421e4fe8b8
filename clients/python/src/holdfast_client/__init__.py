"""Locks, semaphores, elections, shards and configuration on a Holdfast cluster.

    hf = holdfast_client.connect()
    with hf.lock("invoice/42", wait=30) as held:
        bill(held.token)

This is the client for threads; `holdfast_client.aio` is for asyncio. Start at `connect`, `Client`
and `Held`. The logger `holdfast_client` reports lost locks and connections, long waits, and holds
that keep others waiting. For traces and metrics, see `LockEvent`.

A process that is paused can lose its lock without noticing in time, and so can one whose calls
keep the GIL for more than a tenth of the TTL each. Only a fence keeps its late writes out: pass
`held.token` to the database, or write with `held.put`.
"""

from . import aio
from ._base import Status
from ._errors import (
    Busy,
    Cancelled,
    Cause,
    Closed,
    Exhausted,
    HoldfastError,
    InvalidArgument,
    LockLost,
    OutcomeUnknown,
    PermissionDenied,
    Refused,
    StaleToken,
    StillHeld,
    Unauthenticated,
    Unavailable,
    Unrecorded,
    Unsupported,
)
from ._holds import Ask, Place
from ._hook import Kind, LockEvent, Obstacle
from ._jobs import Contender, Leader, Queue
from ._once import Done
from ._settings import Options
from ._threads import (
    Attempt,
    Campaign,
    Client,
    Group,
    Held,
    Lock,
    Observer,
    Shard,
    Shards,
    Term,
    View,
    Watch,
    connect,
)
from ._view import Snapshot
from ._watch import Update

__version__ = "0.10.0"

__all__ = [
    "Ask",
    "Attempt",
    "Busy",
    "Campaign",
    "Cancelled",
    "Cause",
    "Client",
    "Closed",
    "Contender",
    "Done",
    "Exhausted",
    "Group",
    "Held",
    "HoldfastError",
    "InvalidArgument",
    "Kind",
    "Leader",
    "Lock",
    "LockEvent",
    "LockLost",
    "Observer",
    "Obstacle",
    "Options",
    "OutcomeUnknown",
    "PermissionDenied",
    "Place",
    "Queue",
    "Refused",
    "Shard",
    "Shards",
    "Snapshot",
    "StaleToken",
    "Status",
    "StillHeld",
    "Term",
    "Unauthenticated",
    "Unavailable",
    "Unrecorded",
    "Unsupported",
    "Update",
    "View",
    "Watch",
    "aio",
    "connect",
]
