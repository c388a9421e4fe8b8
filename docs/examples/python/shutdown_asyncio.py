"""Lets a running job finish after SIGTERM, under asyncio: see docs/guide/python.md.

`jobs` is your own module: `next_job` returns the id of the next job, and `work` runs it.
"""

import asyncio
import contextlib
import signal

from holdfast_client import Closed, aio
from jobs import next_job, work


async def serve(hf: aio.Client) -> None:
    with contextlib.suppress(Closed):
        while True:
            await hf.once("billing/invoices", await next_job(), lambda attempt: work(attempt.id))


async def main() -> None:
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with aio.connect() as hf, asyncio.TaskGroup() as tasks:
        tasks.create_task(serve(hf))
        await stopping.wait()
        await hf.close()


asyncio.run(main())
