"""What the work of `once` has returned may still be running, or may never have begun.

A success is recorded only for finished work, so the call waits for a future, a process or a thread,
and takes over its failure. A refusal would not end such work, and each further attempt would start
it again.
"""

import asyncio
import concurrent.futures
import inspect
import multiprocessing.process
import subprocess
import threading
from collections.abc import Awaitable, Callable
from functools import partial

_BLOCKING = (
    concurrent.futures.Future,
    subprocess.Popen,
    multiprocessing.process.BaseProcess,
    threading.Thread,
)
_OF_ASYNCIO = (asyncio.Future, asyncio.subprocess.Process)


def complete(value: object) -> None:
    """Waits for all that `value` stands for, and then raises the first failure."""
    failures = []
    for part in _parts(value):
        try:
            _join(part)
        except Exception as failure:
            failures.append(failure)
    if failures:
        raise failures[0]


async def complete_async(
    value: object, to_thread: Callable[[Callable[[], None]], Awaitable[None]]
) -> None:
    """As `complete`. What blocks is passed to `to_thread`."""
    parts = _parts(value)
    blocking = [it for it in parts if isinstance(it, _BLOCKING)]
    others = [it for it in parts if not isinstance(it, _BLOCKING)]
    waits = [
        it.wait() if isinstance(it, asyncio.subprocess.Process) else it
        for it in others
        if isinstance(it, _OF_ASYNCIO)
    ]
    if waits:
        await asyncio.gather(*waits, return_exceptions=True)
    if blocking:
        await to_thread(partial(complete, blocking))
    # These have ended, so this only judges them.
    complete(others)


def _parts(value: object) -> list[object]:
    """A comprehension can start several. Work that has waited for a `Popen` has judged it too."""
    parts = [value]
    if isinstance(value, list | tuple | set):
        # Among other results, a generator is data. Otherwise it is work that has never begun.
        others = [it for it in value if not (inspect.isgenerator(it) or inspect.isasyncgen(it))]
        parts = others or list(value)
    return [it for it in parts if not isinstance(it, subprocess.Popen) or it.returncode is None]


def _join(part: object) -> None:
    code = None
    if isinstance(part, asyncio.Future | concurrent.futures.Future) and part.cancelled():
        # Under asyncio, its own error would look like a cancellation of the caller.
        raise RuntimeError(f"the work has returned {part!r}, which was cancelled")
    if isinstance(part, concurrent.futures.Future):
        part.result()
    elif isinstance(part, subprocess.Popen):
        code = part.wait()
    elif isinstance(part, threading.Thread):
        part.join()
    elif isinstance(part, multiprocessing.process.BaseProcess):
        part.join()
        code = part.exitcode
    elif isinstance(part, asyncio.Future) and part.done():
        part.result()
    elif isinstance(part, asyncio.subprocess.Process) and part.returncode is not None:
        code = part.returncode
    elif isinstance(part, _OF_ASYNCIO) or _has_not_begun(part):
        raise TypeError(f"the work has returned {part!r}: it must run that to its end itself")
    if code:
        raise subprocess.CalledProcessError(code, getattr(part, "args", repr(part)))


def _has_not_begun(part: object) -> bool:
    return inspect.iscoroutine(part) or inspect.isgenerator(part) or inspect.isasyncgen(part)
