"""Serves a setting from a view under FastAPI: see docs/guide/configuration.md."""

import contextlib
from collections.abc import AsyncIterator

import fastapi
from holdfast_client import aio

# Neither connects before its first use, so both can be created at import time.
hf = aio.Client()
config = hf.view("config/")


@contextlib.asynccontextmanager
async def lifespan(_: fastapi.FastAPI) -> AsyncIterator[None]:
    """No request is served until the keys are loaded."""
    async with hf, config:
        yield


api = fastapi.FastAPI(lifespan=lifespan)


@api.get("/color")
async def color() -> str:
    return config.snapshot().values.get("config/color", b"blue").decode()
