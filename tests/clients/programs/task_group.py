"""A group fails the first attempt. The second handles the failure of another group."""

import asyncio

import asyncpg
from holdfast_client import aio
from settings import JOB, RETRY


async def pay(_: aio.Attempt) -> None:
    async with asyncpg.create_pool(min_size=2) as pool:
        async with asyncio.TaskGroup() as checks:
            checks.create_task(pool.execute("CALL lock_accounts()"))
            checks.create_task(pool.fetch("SELECT * FROM payments"))
        await pool.execute("INSERT INTO payments VALUES (900)")
        try:
            async with asyncio.TaskGroup() as extras:
                extras.create_task(pool.execute("SELECT pg_sleep(600)", timeout=0.2))
        except* TimeoutError:
            print("no statistics")


async def main() -> None:
    async with aio.connect() as hf:
        await hf.once(JOB, "1", pay, **RETRY)


asyncio.run(main())
