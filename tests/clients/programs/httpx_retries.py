"""A timeout and a refusal are failures, after which the same call tries again."""

import asyncio

import httpx
from holdfast_client import aio
from settings import BANK, JOB, RETRY


async def pay(attempt: aio.Attempt) -> None:
    async with httpx.AsyncClient(base_url=BANK, timeout=60) as bank:
        if attempt.number == 1:
            await bank.get("/silent", timeout=0.2)
        (await bank.get("/rates")).raise_for_status()
        (await bank.post("/payments")).raise_for_status()


async def main() -> None:
    async with aio.connect() as hf:
        await hf.once(JOB, "1", pay, **RETRY)


asyncio.run(main())
