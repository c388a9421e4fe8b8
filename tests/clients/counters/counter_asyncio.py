"""As counter.py, with asyncio."""

import asyncio
import sys
import time

from holdfast_client import aio


def now() -> int:
    return time.time_ns() // 1_000_000


async def main() -> None:
    async with aio.connect() as hf:
        while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
            asked = now()
            async with hf.lock(name) as held:
                granted = now()
                value = int(await held.get(f"{name}.count") or 0) + 1
                read = now()
                await held.put(f"{name}.count", str(value))
                written = now()
            print(value, asked, granted, read, written, now(), flush=True)


asyncio.run(main())
