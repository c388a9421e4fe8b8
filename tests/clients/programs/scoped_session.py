"""The work commits what its caller has prepared, in a session that belongs to their task."""

import asyncio

from holdfast_client import aio
from settings import JOB
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, create_async_engine
from sqlalchemy.orm import sessionmaker

engine = create_async_engine("postgresql+asyncpg://")
session = async_scoped_session(sessionmaker(engine, class_=AsyncSession), asyncio.current_task)


async def pay(_: aio.Attempt) -> None:
    await session.commit()


async def main() -> None:
    async with aio.connect() as hf:
        try:
            await session.execute(text("INSERT INTO payments VALUES (900)"))
            await hf.once(JOB, "1", pay)
        finally:
            await session.remove()
            await engine.dispose()


asyncio.run(main())
