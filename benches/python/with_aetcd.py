"""The works of with_asyncio.py with the package aetcd."""

import asyncio

import aetcd

from loop import KEY, AsyncSteps, address, async_blocks, name, with_tasks


class Works:
    def __init__(self, etcd: aetcd.Client) -> None:
        self.etcd = etcd

    async def lock(self, names: int) -> AsyncSteps:
        return async_blocks(lambda caller: self.etcd.lock(name(caller, names).encode()))

    async def put(self, size: int) -> AsyncSteps:
        value = b"x" * size
        return lambda _: lambda: self.etcd.put(KEY.encode(), value)

    async def get(self, size: int) -> AsyncSteps:
        await self.etcd.put(KEY.encode(), b"x" * size)
        return lambda _: lambda: self.etcd.get(KEY.encode())


async def main() -> None:
    async with aetcd.Client(*address()) as etcd:
        await with_tasks(Works(etcd))


asyncio.run(main())
