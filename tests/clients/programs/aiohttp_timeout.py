"""An optional request times out after the payment."""

import asyncio

import aiohttp
from holdfast_client import aio
from settings import BANK, JOB, RETRY


async def pay(_: aio.Attempt) -> None:
    async with aiohttp.ClientSession(BANK, raise_for_status=True) as bank:
        await bank.post("/payments")
        try:
            await bank.get("/silent", timeout=aiohttp.ClientTimeout(total=0.2))
        except TimeoutError:
            print("no receipt")


async def main() -> None:
    async with aio.connect() as hf:
        await hf.once(JOB, "1", pay, **RETRY)


asyncio.run(main())
