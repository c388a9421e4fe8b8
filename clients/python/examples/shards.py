"""Divides eight shards among the processes that run this."""

import asyncio
from contextlib import suppress

from holdfast_client import aio


async def index(shard: aio.Shard) -> None:
    while True:  # Cancelled when the shard moves.
        print(f"indexing shard {shard.number} with token {shard.token}", flush=True)
        await asyncio.sleep(1)


async def main() -> None:
    async with aio.connect() as hf:
        with suppress(TimeoutError):  # A service would continue for ever.
            await asyncio.wait_for(hf.shards("indexers", index, count=8), timeout=3)


asyncio.run(main())
