"""One request. To connect, anyio cancels the task that calls it."""

import asyncio

import httpx
from holdfast_client import aio
from settings import BANK, JOB, RETRY


async def pay(attempt: aio.Attempt) -> None:
    async with httpx.AsyncClient(base_url=BANK, timeout=60) as bank:
        answer = await bank.post("/payments", headers={"Idempotency-Key": attempt.id})
        answer.raise_for_status()


async def main() -> None:
    async with aio.connect() as hf:
        await hf.once(JOB, "1", pay, **RETRY)


asyncio.run(main())
