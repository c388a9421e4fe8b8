"""The work commits in a session that belongs to its task."""

import asyncio

from holdfast_client import aio
from settings import JOB
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, create_async_engine
from sqlalchemy.orm import sessionmaker

engine = create_async_engine("postgresql+asyncpg://")
session = async_scoped_session(sessionmaker(engine, class_=AsyncSession), asyncio.current_task)


async def pay(_: aio.Attempt) -> None:
    try:
        await session.execute(text("INSERT INTO payments VALUES (900)"))
        await session.commit()
    finally:
        await session.remove()


async def main() -> None:
    async with aio.connect() as hf:
        try:
            await hf.once(JOB, "1", pay)
        finally:
            await engine.dispose()


asyncio.run(main())
