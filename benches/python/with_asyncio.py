"""The works of Holdfast's library with asyncio."""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress

from holdfast_client import aio

from loop import (
    HOOK,
    KEY,
    OWN,
    POLL_SECONDS,
    SHARDS,
    AsyncSteps,
    async_blocks,
    config,
    fresh,
    name,
    with_tasks,
)


async def nothing(_: object) -> None:
    pass


class Works:
    def __init__(self, hf: aio.Client) -> None:
        self.hf = hf
        self.tasks: list[asyncio.Task[None]] = []

    def spawn(self, work: Coroutine[object, object, None]) -> None:
        self.tasks.append(asyncio.create_task(work))

    async def lock(self, names: int) -> AsyncSteps:
        return async_blocks(lambda caller: self.hf.lock(name(caller, names)))

    async def semaphore(self, limit: int) -> AsyncSteps:
        return async_blocks(lambda _: self.hf.semaphore(f"{OWN}permits", limit))

    async def elect(self, names: int) -> AsyncSteps:
        return lambda caller: lambda: self.hf.lead(name(caller, names), nothing, value="address")

    async def once(self, names: int) -> AsyncSteps:
        return lambda caller: lambda: self.hf.once(name(caller, names), fresh(), nothing)

    async def put(self, size: int) -> AsyncSteps:
        value = b"x" * size
        return lambda _: lambda: self.hf.put(KEY, value)

    async def get(self, size: int) -> AsyncSteps:
        await self.hf.put(KEY, b"x" * size)
        return lambda _: lambda: self.hf.get(KEY)

    async def view_load(self, keys: int) -> AsyncSteps:
        async def step() -> None:
            async with self.hf.view(config(keys)) as view:
                assert len(view.snapshot().values) >= keys

        return lambda _: step

    async def group(self, members: int) -> AsyncSteps:
        """A guest joins and leaves, and all members see both."""
        seen = asyncio.Semaphore(0)

        async def follow(member: str) -> None:
            had_guest = None
            async with self.hf.group(f"{OWN}group", member=member) as group:
                async for ids in group:
                    if ("guest" in ids) != had_guest:
                        had_guest = "guest" in ids
                        seen.release()

        async def all_see() -> None:
            for _ in range(members):
                await seen.acquire()

        async def step() -> None:
            async with self.hf.group(f"{OWN}group", member="guest"):
                await all_see()
            await all_see()

        for number in range(members):
            self.spawn(follow(f"host-{number}"))
        await all_see()
        return lambda _: step

    async def shards(self, members: int) -> AsyncSteps:
        """A guest joins until it has half of its share, and leaves until the others have all."""
        owned = {"host": 0, "guest": 0}

        async def share(role: str, number: int) -> None:
            async def work(_: object) -> None:
                owned[role] += 1
                try:
                    await asyncio.Future()
                finally:
                    owned[role] -= 1

            await self.hf.shards(f"{OWN}shards", work, count=SHARDS, member=f"{role}-{number}")

        async def reach(role: str, count: int) -> None:
            while owned[role] < count:
                await asyncio.sleep(POLL_SECONDS)

        async def step() -> None:
            visit = asyncio.create_task(share("guest", 0))
            await reach("guest", SHARDS // (members + 1) // 2)
            visit.cancel()
            with suppress(asyncio.CancelledError):
                await visit
            await reach("host", SHARDS)

        for number in range(members):
            self.spawn(share("host", number))
        return lambda _: step


async def main() -> None:
    async with await aio.connect(on_lock=HOOK) as hf:
        works = Works(hf)
        await with_tasks(works)
        for task in works.tasks:
            task.cancel()


asyncio.run(main())
