"""Holds a lock or a leadership by the five rules of docs/guide/grpc.md. Needs Python 3.11.

Usage: holder.py lock|campaign NAME SECONDS ENDPOINT...

With its TTL of 20 s, it renews every 2 s. After 15 s without a renewal, it cancels the work, which
then has about 4 s to stop, and `run` raises TimeoutError. That also applies while it waits. A
service should then start again with a new `Hold`.
"""

import asyncio
import collections
import contextlib
import signal
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from typing import Any

import grpc
from etcd import (
    kv_pb2,
    kv_pb2_grpc,
    lease_pb2,
    lease_pb2_grpc,
    v3electionpb_pb2,
    v3electionpb_pb2_grpc,
    v3lockpb_pb2,
    v3lockpb_pb2_grpc,
)
from grpc.aio import Channel

TTL = 20
TRUSTED = 0.75  # The rest of the TTL is for stopping the work, and for a slow clock.
STEP = 2  # Seconds between two renewals, and the deadline of each short call.
REPEATABLE = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)

AsyncFunction = Callable[..., Coroutine[Any, Any, Any]]


class Lost(Exception):
    """The lease or the key is gone."""


async def lock(channel: Channel, name: bytes, lease: int) -> bytes:
    request = v3lockpb_pb2.LockRequest(name=name, lease=lease)
    return (await v3lockpb_pb2_grpc.LockStub(channel).Lock(request)).key


async def campaign(channel: Channel, name: bytes, lease: int) -> bytes:
    request = v3electionpb_pb2.CampaignRequest(name=name, lease=lease, value=b"10.0.0.7:8080")
    return (await v3electionpb_pb2_grpc.ElectionStub(channel).Campaign(request)).leader.key


@contextlib.asynccontextmanager
async def running(coroutine: Coroutine[Any, Any, Any]) -> AsyncIterator[asyncio.Task[Any]]:
    """Runs a task concurrently with the block, and ends it with the block."""
    task = asyncio.create_task(coroutine)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


class Hold:
    """One hold of a lock, on a lease of its own."""

    def __init__(self, endpoints: Iterable[str]) -> None:
        self.endpoints = collections.deque(endpoints)
        self.lease = self.key = self.token = None

    async def run(self, enter: AsyncFunction, name: bytes, work: AsyncFunction) -> Any:
        """Waits in `enter`, and returns the result of `work(token)`. Raises if the hold fails."""
        try:
            async with asyncio.timeout(TRUSTED * TTL) as self.deadline:  # Rule 2.
                self.lease = await self.at_any_member(self.grant)
                self.key = await self.at_any_member(self.wait, enter, name)
                await self.at_any_member(self.renew)  # The grant may be old by now.
                async with running(work(self.token)) as task:
                    await self.at_any_member(self.renew_until, task)
                    return task.result()
        finally:
            if self.lease:  # Rule 5. If this fails, the lease expires, because nothing renews it.
                with contextlib.suppress(TimeoutError, grpc.RpcError):
                    await asyncio.wait_for(self.at_any_member(self.revoke), TTL)

    async def at_any_member(self, step: AsyncFunction, *arguments: Any) -> Any:  # Rule 3.
        while True:
            try:
                async with grpc.aio.insecure_channel(self.endpoints[0]) as channel:
                    return await step(channel, *arguments)
            except grpc.RpcError as error:
                if error.code() not in REPEATABLE:
                    raise
            self.endpoints.rotate(-1)
            await asyncio.sleep(0.2)

    async def wait(self, channel: Channel, enter: AsyncFunction, name: bytes) -> bytes:
        async with running(enter(channel, name, self.lease)) as call:
            await self.renew_until(channel, call)  # Rule 4: both calls use one channel.
            return call.result()

    async def renew_until(self, channel: Channel, task: asyncio.Task[Any]) -> None:  # Rule 1.
        while not task.done():
            await self.renew(channel)
            await asyncio.wait([task], timeout=STEP)

    async def renew(self, channel: Channel) -> None:
        sent = asyncio.get_running_loop().time()
        requests = [lease_pb2.LeaseKeepAliveRequest(ID=self.lease)]
        stream = lease_pb2_grpc.LeaseStub(channel).LeaseKeepAlive(requests, timeout=STEP)
        response = await stream.read()
        if response.TTL <= 0:
            raise Lost("the lease has ended")
        if self.key:  # An operator can remove the key and leave the lease.
            request = kv_pb2.RangeRequest(key=self.key)
            found = await kv_pb2_grpc.KVStub(channel).Range(request, timeout=STEP)
            if not found.kvs or self.token not in (None, found.kvs[0].create_revision):
                raise Lost("the lock was taken away")
            self.token = found.kvs[0].create_revision
        self.deadline.reschedule(sent + TRUSTED * response.TTL)

    async def grant(self, channel: Channel) -> int:
        request = lease_pb2.LeaseGrantRequest(TTL=TTL)
        return (await lease_pb2_grpc.LeaseStub(channel).LeaseGrant(request, timeout=STEP)).ID

    async def revoke(self, channel: Channel) -> None:
        request = lease_pb2.LeaseRevokeRequest(ID=self.lease)
        await lease_pb2_grpc.LeaseStub(channel).LeaseRevoke(request, timeout=STEP)


async def main(verb: str, name: str, seconds: str, *endpoints: str) -> None:
    async def work(token: int) -> None:
        print(f"holding {name} with token {token}", flush=True)
        try:
            await asyncio.sleep(float(seconds))  # Your work. It must not block the event loop.
        finally:
            print("stopped", flush=True)

    task = asyncio.current_task()
    assert task
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    await Hold(endpoints).run({"lock": lock, "campaign": campaign}[verb], name.encode(), work)


asyncio.run(main(*sys.argv[1:]))
