"""What no driver can show of Python's `once`: values, signals, threads and wrong kinds of work."""

import asyncio
import json
import signal
import threading
from typing import Any

import pytest
from holdfast_client import Client, Done, aio

NAME = "app/python"


def with_threads(hf: Client) -> None:
    def detail(run: str) -> str:
        return str(json.loads(hf.get(f"{NAME}.once/{run}"))["detail"])

    def fail(_: Any) -> None:
        raise ValueError("\udcff" + "é" * 300)

    assert hf.once(NAME, "value", lambda it: hf.current().token == it.token) == Done(True, 1, True)
    assert hf.once(NAME, "value", fail) == Done(False, 1, None)
    with pytest.raises(ValueError):
        hf.once(NAME, "long", fail)
    assert detail("long") == "ValueError: ?" + "é" * 121
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        hf.once(NAME, "signal", lambda _: signal.raise_signal(signal.SIGINT))
    assert detail("signal") == "KeyboardInterrupt"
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


with_threads(Client())
asyncio.run(with_asyncio(aio.Client()))
