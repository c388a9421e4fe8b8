"""What the work of `once` has returned may still be running, have failed, or never have begun.

A success is recorded only for finished work, so the call waits for a future, a process or a thread,
and takes over its failure. A refusal would not end such work, and each further attempt would start
it again. Only code that nothing runs, as in a coroutine or a lazy iterator, is refused.
"""

import asyncio
import concurrent.futures
import multiprocessing
import subprocess
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from multiprocessing.process import BaseProcess
from typing import Any

from ._parts import Parts, Started

_OF_ASYNCIO = (asyncio.Future, asyncio.subprocess.Process)
#: Nothing announces the end of an `imap`, or that a pool was terminated.
_POOL_CHECK_SECONDS = 0.02


def complete(value: object) -> None:
    """Waits for all that `value` stands for, and then raises the first failure."""
    verdict = _Verdict(value)
    while started := verdict.find_started():
        _join([it.part for it in started])
        verdict.judge(started)
    verdict.conclude()


async def complete_async(
    value: object, to_thread: Callable[[Callable[[], None]], Awaitable[None]]
) -> None:
    """As `complete`. What blocks is passed to `to_thread`."""
    verdict = _Verdict(value, asyncio.current_task())
    while started := verdict.find_started():
        parts = [it.part for it in started]
        waits = [it for it in parts if isinstance(it, asyncio.Future) and not it.done()]
        exits = [it.wait() for it in parts if isinstance(it, asyncio.subprocess.Process)]
        await asyncio.gather(*waits, *exits, return_exceptions=True)
        if blocking := [it for it in parts if not isinstance(it, _OF_ASYNCIO)]:
            await to_thread(partial(_join, blocking))
        verdict.judge(started)
    verdict.conclude()


class _Verdict:
    """Keeps the first failure until all other parts have ended too."""

    def __init__(self, value: object, task: object = None) -> None:
        self._parts = Parts(value)
        self._failure: BaseException | None = None
        #: These end only after the call.
        self._own = {
            *(id(threading.current_thread()), id(threading.main_thread())),
            *(id(multiprocessing.current_process()), id(task)),
        }

    def find_started(self) -> list[Started]:
        return [it for it in self._parts.find_started() if id(it.part) not in self._own]

    def judge(self, ended: list[Started]) -> None:
        for started in ended:
            failure, result = _outcome(started.part)
            self._parts.add(result, is_input=started.is_input)
            if self._failure is None:
                self._failure = failure

    def conclude(self) -> None:
        if self._failure is not None:
            raise self._failure
        if (idle := self._parts.find_idle()) is not None:
            raise _unfinished(idle)


def _join(parts: list[object]) -> None:
    """Waits for the end of each part, but for those of asyncio."""
    for part in parts:
        if isinstance(part, concurrent.futures.Future):
            with suppress(concurrent.futures.CancelledError):
                part.exception()
        elif isinstance(part, subprocess.Popen):
            part.wait()
        elif isinstance(part, threading.Thread):
            if part.ident is not None:
                part.join()
        elif isinstance(part, BaseProcess):
            if not _is_closed(part) and part.pid is not None:
                part.join()
        elif not isinstance(part, (subprocess.CompletedProcess, *_OF_ASYNCIO)):
            while (pool := _busy_pool(part)) is not None and pool._state != "TERMINATE":
                time.sleep(_POOL_CHECK_SECONDS)


def _outcome(part: Any) -> tuple[BaseException | None, object]:
    """Returns the failure of a part that `_join` has waited for, and its result."""
    if isinstance(part, asyncio.Future | concurrent.futures.Future):
        if part.cancelled():
            # Under asyncio, its own error would look like a cancellation of the caller.
            return RuntimeError(f"the work has returned {part!r}, which was cancelled"), None
        if not part.done():
            return _unfinished(part), None
        failure = part.exception()
        return failure, part.result() if failure is None else None
    if isinstance(part, subprocess.CompletedProcess):
        failed = subprocess.CalledProcessError(part.returncode, part.args, part.stdout, part.stderr)
        return failed if part.returncode else None, None
    if isinstance(part, subprocess.Popen | asyncio.subprocess.Process):
        return _failure_of_process(part, part.returncode), None
    if isinstance(part, BaseProcess):
        return None if _is_closed(part) else _failure_of_process(part, part.exitcode), None
    if isinstance(part, threading.Thread):
        return _unfinished(part) if part.ident is None else None, None
    return _outcome_in_pool(part)


def _outcome_in_pool(part: Any) -> tuple[BaseException | None, object]:
    """For `apply_async`, `map_async` and `imap`. A call of `next` would consume a result."""
    if _busy_pool(part) is not None:
        return RuntimeError(f"the work has returned {part!r}, whose pool was terminated"), None
    ends = list(part._items) if hasattr(part, "_items") else [(part._success, part._value)]
    failures = (result for has_succeeded, result in ends if not has_succeeded)
    return next(failures, None), [result for _, result in ends]


def _busy_pool(part: Any) -> Any:
    """Returns the `multiprocessing.Pool` of an unfinished result, or None."""
    return None if hasattr(part, "ready") and part.ready() else part._pool


def _is_closed(process: BaseProcess) -> bool:
    """Such a process has ended, and has no exit code any more."""
    try:
        process.is_alive()
    except ValueError:
        return True
    return False


def _failure_of_process(process: object, code: int | None) -> Exception | None:
    if code is None:
        return _unfinished(process)
    command = getattr(process, "args", None) or repr(process)
    return subprocess.CalledProcessError(code, command) if code else None


def _unfinished(part: object) -> TypeError:
    return TypeError(
        f"the work has returned {part!r}: it must run that to its end itself, "
        "for example with list() or await"
    )
