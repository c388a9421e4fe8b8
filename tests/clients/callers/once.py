"""What no driver can show of Python's `once`: values, signals, threads and wrong kinds of work."""

import asyncio
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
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
    async with hf.lock(f"{NAME}-outer"):
        for name in (NAME, f"{NAME}-outer"):
            with pytest.raises(RuntimeError, match="not reentrant"):
                await hf.once(NAME, "nested", lambda _, name=name: hf.lock(name).acquire())


def slowly(code: int) -> None:
    time.sleep(10 * PAUSE)
    if code:
        raise ValueError


def started(worker: Any) -> Any:
    worker.start()
    return worker


def with_returned_work(hf: Client, tasks: aio.Client) -> None:
    """What the work leaves running decides the result."""
    pool, processes = ThreadPoolExecutor(), multiprocessing.get_context("fork")

    def shell(code: int) -> tuple[str, ...]:
        return "sh", "-c", f"sleep 0.1; exit {code}"

    async def start_task(code: int) -> Any:
        return asyncio.create_task(asyncio.to_thread(slowly, code))

    blocking = {
        "future": lambda code: pool.submit(slowly, code),
        "futures": lambda code: [pool.submit(slowly, it) for it in (0, code)],
        "popen": lambda code: subprocess.Popen(shell(code)),
        "process": lambda code: started(processes.Process(target=os._exit, args=[code])),
    }
    of_asyncio = {
        "task": start_task,
        "child": lambda code: asyncio.create_subprocess_exec(*shell(code)),
    }
    for once, works in (
        (lambda run, work: hf.once(NAME, f"returned-{run}", work), blocking),
        (
            lambda run, work: asyncio.run(tasks.once(NAME, f"aio-{run}", work)),
            blocking | of_asyncio,
        ),
    ):
        for run, start in works.items():
            with pytest.raises((ValueError, subprocess.CalledProcessError)):
                once(run, lambda _, start=start: start(1))
            assert once(run, lambda _, start=start: start(0)).attempt == 2, run
        thread = threading.Thread(target=slowly, args=[0])
        assert not once("thread", lambda _, thread=thread: started(thread)).value.is_alive()


async def with_cancellations(hf: aio.Client) -> None:
    """Each cancellation of the caller is a stop, and none inside the work is."""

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

    async def swallow() -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    async def exceed_the_limit_of_a_clean_up() -> None:
        await swallow()
        await asyncio.wait_for(asyncio.Event().wait(), PAUSE)

    async def fail_in_a_group() -> None:
        await swallow()
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())

    async def cancel(run: str, ending: Any, *, all_tasks: bool = False) -> None:
        async def work(_: aio.Attempt) -> None:
            for task in asyncio.all_tasks() - {main} if all_tasks else [call]:
                asyncio.get_running_loop().call_soon(task.cancel)
            await ending()

        main = asyncio.current_task()
        call = asyncio.create_task(hf.once(NAME, run, work, retry_pause=PAUSE))
        await call

    for ending, error in (
        (swallow, asyncio.CancelledError),
        (exceed_the_limit_of_a_clean_up, TimeoutError),
        (fail_in_a_group, ExceptionGroup),
    ):
        for all_tasks in (False, True):
            run = f"{ending.__name__}-{all_tasks}"
            with pytest.raises(error):
                await cancel(run, ending, all_tasks=all_tasks)
            assert await hf.once(NAME, run, handle_failure) == Done(True, 2), run

    async def finish(_: aio.Attempt) -> None:
        asyncio.get_running_loop().call_soon(late.cancel)

    late = asyncio.create_task(hf.once(NAME, "finished", finish))
    with pytest.raises(asyncio.CancelledError):
        await late
    assert await hf.once(NAME, "finished", handle_failure) == Done(False, 1)

    async def give_up(_: aio.Attempt) -> None:
        limit.reschedule(0)
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.Event().wait())

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as limit:
            await hf.once(NAME, "late", give_up, retry_pause=PAUSE)
    # As in the clean-up of a task, a cancellation from before the call does not count.
    asyncio.current_task().cancel()
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    assert await hf.once(NAME, "late", lambda _: asyncio.sleep(0)) == Done(True, 2)


with_threads(Client())
with_returned_work(Client(), aio.Client())
asyncio.run(with_asyncio(aio.Client()))
asyncio.run(with_cancellations(aio.Client()))
