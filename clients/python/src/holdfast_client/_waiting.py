"""Waking and waiting between threads, also in a process that gevent has patched.

The engine needs a thread of the operating system, so that a busy greenlet keeps its locks.
"""

import importlib
import sys
import time
from _queue import Empty, SimpleQueue
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, NamedTuple

#: CPython handles a signal that arrives just before a thread blocks only when it wakes.
_LONGEST_WAIT_SECONDS = 1.0


class Changes:
    """Wakes waiters. A listener runs on any thread, and must not block."""

    def __init__(self) -> None:
        self.listeners: set[Callable[[], object]] = set()

    def notify(self) -> None:
        for listener in self.listeners.copy():
            listener()


class Wait(NamedTuple):
    """What a thread passes to `block`, and a task awaits."""

    changes: Changes
    is_ready: Callable[[], bool]
    timeout: float = inf


#: Code that threads and tasks share. It is closed if a wait is interrupted.
Steps = Generator[Wait, None, None]


def native(module: str, name: str) -> Any:
    """Returns a name of the standard library as it was before gevent's patches."""
    if monkey := sys.modules.get("gevent.monkey"):
        return monkey.get_original(module, name)
    return getattr(importlib.import_module(module), name)


def start_native_thread(task: Callable[[], object]) -> None:
    """Starts a thread that does not keep the process alive, or raises `RuntimeError`."""
    native("_thread", "start_new_thread")(task, ())


def block(changes: Changes, is_ready: Callable[[], bool], timeout: float = inf) -> None:
    """Blocks the thread or greenlet until `is_ready()`, or for `timeout` seconds."""
    deadline = time.monotonic() + timeout
    monkey = sys.modules.get("gevent.monkey")
    wake, sleep = _for_greenlet() if monkey and monkey.is_anything_patched() else _for_thread()
    try:
        changes.listeners.add(wake)
        while not is_ready() and (left := deadline - time.monotonic()) > 0:
            sleep(min(left, _LONGEST_WAIT_SECONDS))
    finally:
        changes.listeners.discard(wake)


def _for_thread() -> tuple[Callable[[], object], Callable[[float], None]]:
    wakes: SimpleQueue[None] = SimpleQueue()

    def sleep(seconds: float) -> None:
        with suppress(Empty):
            wakes.get(timeout=seconds)
        while not wakes.empty():
            wakes.get()

    return partial(wakes.put, None), sleep


def _for_greenlet() -> tuple[Callable[[], object], Callable[[float], None]]:
    woken = importlib.import_module("gevent.event").Event()
    loop = sys.modules["gevent"].get_hub().loop

    def sleep(seconds: float) -> None:
        woken.wait(seconds)
        woken.clear()

    return partial(loop.run_callback_threadsafe, woken.set), sleep
