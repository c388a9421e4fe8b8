"""What no driver can show of Python's `once`: values, signals, threads and wrong kinds of work."""

import asyncio
import json
import logging.handlers
import os
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
from holdfast_client import Client, Done, aio

NAME = "app/python"
# Seconds.
PAUSE = 0.01


def with_threads(hf: Client) -> None:
    def detail(run: str) -> str:
        return str(json.loads(hf.get(f"{NAME}.once/{run}"))["detail"])

    def fail(attempt: Any) -> None:
        attempt.set_detail("\udcff" + "é" * 300)
        raise ValueError

    def fork(_: Any) -> int:
        return os.waitpid(os.fork() or sys.exit(0), 0)[1]

    assert hf.once(NAME, "fork", fork) == Done(True, 1, 0)
    assert hf.once(NAME, "value", lambda it: hf.current().token == it.token) == Done(True, 1, True)
    assert hf.once(NAME, "value", fail) == Done(False, 1, None)
    with pytest.raises(ValueError):
        hf.once(NAME, "long", fail)
    assert detail("long") == "?" + "é" * 127
    with pytest.raises(subprocess.CalledProcessError, match="PASSWORD"):
        hf.once(NAME, "secret", lambda _: subprocess.run(["false", "PASSWORD"], check=True))
    assert detail("secret") == "subprocess.CalledProcessError"
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        hf.once(NAME, "signal", lambda _: signal.raise_signal(signal.SIGINT), retry_pause=PAUSE)
    assert detail("signal") == "KeyboardInterrupt"
    assert hf.once(NAME, "signal", id).attempt == 2
    for code, text in ((0, "must return"), (None, "must return"), (3, "^3$")):
        with pytest.raises(SystemExit, match=text):
            hf.once(NAME, f"exit-{code}", lambda _, code=code: sys.exit(code), retry_pause=PAUSE)
        assert hf.once(NAME, f"exit-{code}", id).attempt == 2
    with ThreadPoolExecutor() as pool, pytest.raises(RuntimeError, match="must return"):
        pool.submit(hf.once, NAME, "exit-of-thread", lambda _: sys.exit(0)).result()
    with pytest.raises(RuntimeError, match="not reentrant"):
        hf.once(NAME, "outer", lambda _: hf.once(NAME, "inner", fail))
    unrun = asyncio.sleep(0)
    for work in (None, asyncio.sleep, lambda _: (yield), lambda _: unrun):
        with pytest.raises(TypeError):
            hf.once(NAME, "unrun", work)
    unrun.close()
    assert hf.once(NAME, "unrun", lambda it: it.number).value == 2


async def with_asyncio(hf: aio.Client) -> None:
    began, may_end = threading.Event(), threading.Event()

    def blocking() -> None:
        began.set()
        may_end.wait()

    call = asyncio.create_task(hf.once(NAME, "thread", lambda it: it.to_thread(blocking)))
    await asyncio.to_thread(began.wait)
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    rival = await hf.lock(NAME).try_acquire()
    may_end.set()
    assert rival is None, "the lock was released while the thread ran"
    assert await hf.once(NAME, "thread", lambda _: asyncio.sleep(0, "v")) == Done(True, 2, "v")
    assert await hf.once(NAME, "plain", lambda _: "v") == Done(True, 1, "v")
    with pytest.raises(SystemExit, match="must return"):
        await hf.once(NAME, "exit-of-task", lambda _: sys.exit(0))


async def with_cancellations(hf: aio.Client) -> None:
    """Only a cancellation that ends the work is a stop."""

    async def fail() -> None:
        raise ValueError

    async def cancel_own_parts(attempt: aio.Attempt) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        except ExceptionGroup:
            if attempt.number == 1:
                raise

    assert await hf.once(NAME, "parts", cancel_own_parts, retry_pause=PAUSE) == Done(True, 2)

    @asynccontextmanager
    async def wrapped_group() -> AsyncIterator[asyncio.TaskGroup]:
        async with asyncio.TaskGroup() as group:
            yield group

    async def handle_failure(_: aio.Attempt) -> None:
        with suppress(ExceptionGroup):
            async with wrapped_group() as group:
                group.create_task(fail())

    assert await hf.once(NAME, "wrapped", handle_failure) == Done(True, 1)

    async def swallow(_: aio.Attempt) -> None:
        asyncio.current_task().cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    log: queue.SimpleQueue[logging.LogRecord] = queue.SimpleQueue()
    logging.getLogger("holdfast_client").addHandler(logging.handlers.QueueHandler(log))
    assert await hf.once(NAME, "swallow", swallow) == Done(True, 1)
    warning = next(it for it in iter(log.get, None) if ".once/swallow" in it.message)
    assert (warning.levelname, warning.holdfast_event) == ("WARNING", "swallowed")

    async def exceed_the_limit_of_a_clean_up(attempt: aio.Attempt) -> None:
        if attempt.number == 1:
            asyncio.current_task().cancel()
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.wait_for(asyncio.Event().wait(), PAUSE)

    done = await hf.once(NAME, "hidden", exceed_the_limit_of_a_clean_up, retry_pause=PAUSE)
    warning = next(it for it in iter(log.get, None) if ".once/hidden" in it.message)
    assert (done.attempt, warning.holdfast_event) == (2, "swallowed")
    assert "tried again" in warning.message

    async def fail_in_clean_up(_: aio.Attempt) -> None:
        asyncio.current_task().cancel()
        try:
            await asyncio.Event().wait()
        finally:
            await fail()

    with pytest.raises(ValueError):
        await hf.once(NAME, "replaced", fail_in_clean_up, retry_pause=PAUSE)
    assert await hf.once(NAME, "replaced", handle_failure) == Done(True, 2)

    async def give_up(_: aio.Attempt) -> None:
        limit.reschedule(0)
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.Event().wait())

    # Before Python 3.11.3, a timeout works only in a task without earlier cancellations.
    while asyncio.current_task().uncancel():
        pass
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as limit:
            await hf.once(NAME, "late", give_up, retry_pause=PAUSE)
    # As in the clean-up of a task, a cancellation from before the call does not count.
    asyncio.current_task().cancel()
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    assert await hf.once(NAME, "late", lambda _: asyncio.sleep(0)) == Done(True, 2)


with_threads(Client())
asyncio.run(with_asyncio(aio.Client()))
asyncio.run(with_cancellations(aio.Client()))
