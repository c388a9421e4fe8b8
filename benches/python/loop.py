"""What the timed clients in Python share. Their protocol is in benches/report/sides.py.

Each is a class whose methods are the works. A work takes the size, and returns the function that
makes the step of each caller.
"""

import itertools
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any

Step = Callable[[], object]
AsyncStep = Callable[[], Awaitable[object]]
Steps = Callable[[int], Step]
AsyncSteps = Callable[[int], AsyncStep]

OWN = f"w/{os.getpid()}/"
KEY = f"{OWN}key"
IS_SINGLE_LOCK = len(sys.argv) > 1
SERIAL = itertools.count()
LABEL = os.environ.get("LABEL")
SHARDS = 256
POLL_SECONDS = 0.0005


def name(caller: int, names: int) -> str:
    return f"{OWN}n{caller % names}"


def fresh() -> str:
    return f"{os.getpid()}-{next(SERIAL)}"


def config(keys: int) -> str:
    return f"w/config-{keys}/"


def set_label(event: Any) -> None:
    event.label = LABEL


HOOK = set_label if LABEL else None


def address() -> tuple[str, int]:
    host, port = os.environ["ETCDCTL_ENDPOINTS"].partition("//")[2].split(":")
    return host, int(port)


def blocks(lock: Callable[[int], AbstractContextManager[object, Any]]) -> Steps:
    def step(caller: int) -> None:
        with lock(caller):
            pass

    return lambda caller: lambda: step(caller)


def async_blocks(lock: Callable[[int], AbstractAsyncContextManager[object, Any]]) -> AsyncSteps:
    async def step(caller: int) -> None:
        async with lock(caller):
            pass

    return lambda caller: lambda: step(caller)


def orders() -> Iterator[tuple[str, int, int, float]]:
    for work, callers, size, seconds in map(str.split, sys.stdin):
        yield work.replace("-", "_"), int(callers), int(size), float(seconds)


def with_threads(works: Any) -> None:
    if IS_SINGLE_LOCK:
        works.lock(1)(0)()
        return
    # The import would count for a process that takes a single lock.
    from concurrent.futures import ThreadPoolExecutor

    def repeat(step: Step, end: float) -> int:
        count = 0
        while not count or time.monotonic() < end:
            step()
            count += 1
        return count

    steps: list[Step] = []
    with ThreadPoolExecutor(64) as pool:
        for work, callers, size, seconds in orders():
            steps = steps or list(map(getattr(works, work)(size), range(callers)))
            began = time.monotonic()
            count = sum(pool.map(repeat, steps, itertools.repeat(began + seconds)))
            print(count, time.monotonic() - began, flush=True)


async def with_tasks(works: Any) -> None:
    # The clients with threads do not need it.
    import asyncio

    if IS_SINGLE_LOCK:
        await (await works.lock(1))(0)()
        return

    async def repeat(step: AsyncStep, end: float) -> int:
        count = 0
        while not count or time.monotonic() < end:
            await step()
            count += 1
        return count

    steps: list[AsyncStep] = []
    pending = orders()
    while order := await asyncio.to_thread(next, pending, None):
        work, callers, size, seconds = order
        steps = steps or list(map(await getattr(works, work)(size), range(callers)))
        began = time.monotonic()
        count = sum(await asyncio.gather(*(repeat(it, began + seconds) for it in steps)))
        print(count, time.monotonic() - began, flush=True)
