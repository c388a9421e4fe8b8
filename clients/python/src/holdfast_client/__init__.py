"""Locks, semaphores, elections and shards on a Holdfast cluster.

    hf = holdfast_client.connect()
    with hf.lock("invoice/42", wait=30) as held:
        bill(held.token)

This is the client for threads; `holdfast_client.aio` is for asyncio. Start at `connect`, `Client`
and `Held`. The logger `holdfast_client` reports the loss and return of connections.

A process that is paused can lose its lock without noticing in time, and so can one in which a
call keeps the GIL for most of the TTL. Only a fence keeps its late writes out: pass `held.token`
to the database, or write with `held.put`.
"""

from . import aio
from ._errors import (
    Busy,
    Cancelled,
    Cause,
    Closed,
    HoldfastError,
    InvalidArgument,
    LockLost,
    PermissionDenied,
    Refused,
    StaleToken,
    Unauthenticated,
    Unavailable,
    Unsupported,
)
from ._groups import shard_owner
from ._holds import Ask, Place
from ._jobs import Leader
from ._settings import Options
from ._threads import Campaign, Client, Group, Held, Lock, Observer, Shard, Shards, Term, connect

__version__ = "0.4.0"

__all__ = [
    "Ask",
    "Busy",
    "Campaign",
    "Cancelled",
    "Cause",
    "Client",
    "Closed",
    "Group",
    "Held",
    "HoldfastError",
    "InvalidArgument",
    "Leader",
    "Lock",
    "LockLost",
    "Observer",
    "Options",
    "PermissionDenied",
    "Place",
    "Refused",
    "Shard",
    "Shards",
    "StaleToken",
    "Term",
    "Unauthenticated",
    "Unavailable",
    "Unsupported",
    "aio",
    "connect",
    "shard_owner",
]
