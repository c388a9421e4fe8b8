"""TERM cancels the main task, and the work reports that with an error of its own."""

import asyncio
import signal

import aiohttp
from holdfast_client import aio
from settings import BANK, JOB, RETRY


async def pay(_: aio.Attempt) -> None:
    async with aiohttp.ClientSession(BANK, raise_for_status=True) as bank:
        try:
            await bank.get("/approval")
        except asyncio.CancelledError as stop:
            raise RuntimeError("the payment was not approved") from stop
        await bank.post("/payments")


async def main() -> None:
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with aio.connect() as hf:
        await hf.once(JOB, "1", pay, **RETRY)


asyncio.run(main())
