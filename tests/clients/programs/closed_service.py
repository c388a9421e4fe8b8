"""TERM closes the client. A clean-up in a group then fails, and replaces the cancellation."""

import asyncio
import signal

import aiohttp
from holdfast_client import aio
from settings import BANK, JOB, RETRY


async def approve(bank: aiohttp.ClientSession) -> None:
    answer = None
    try:
        answer = await bank.get("/approval")
    finally:
        if answer is None:
            raise OSError("the request for approval cannot be withdrawn")


async def pay(_: aio.Attempt) -> None:
    async with aiohttp.ClientSession(BANK, raise_for_status=True) as bank:
        async with asyncio.TaskGroup() as steps:
            steps.create_task(approve(bank))
        await bank.post("/payments")


async def main() -> None:
    async with aio.connect() as hf, asyncio.TaskGroup() as tasks:
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, lambda: tasks.create_task(hf.close()))
        await hf.once(JOB, "1", pay, **RETRY)


asyncio.run(main())
