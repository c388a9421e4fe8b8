"""Runs six exports, at most three at a time among all processes."""

import asyncio

from holdfast_client import aio


async def export(hf: aio.Client, job: int) -> None:
    async with hf.semaphore("exports", limit=3) as permit:  # A loss cancels the block.
        print(f"export {job} runs in slot {permit.slot}", flush=True)
        await asyncio.sleep(0.2)


async def main() -> None:
    async with aio.connect() as hf, asyncio.TaskGroup() as tasks:
        for job in range(6):
            tasks.create_task(export(hf, job))


asyncio.run(main())
