"""What the clients of threads and of asyncio have in common: requests, fork, close and exit."""

import atexit
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from typing import Any, Generic, TypeVar, Unpack

from ._engine import Changes, Engine, engines
from ._holds import SHARED, Spec, Ticket, spec, want
from ._machine import CLOSE_SECONDS, Role
from ._settings import Options, resolve

#: CPython handles a signal that arrives just before a thread blocks only when it wakes.
_LONGEST_WAIT_SECONDS = 1.0


class BaseLock:
    def __init__(self, client: "BaseClient[Any]", request: Spec) -> None:
        self._client = client
        self._spec = request


L = TypeVar("L", bound=BaseLock)


class BaseClient(Generic[L]):
    _lock_type: type[L]

    def __init__(
        self, endpoints: str | Sequence[str] | None = None, **options: Unpack[Options]
    ) -> None:
        self._engines: dict[int, Engine] = {}
        self._settings = resolve(endpoints, options, os.environ)

    def __del__(self) -> None:
        # A hold whose guard was dropped lasts until the process ends.
        for engine in getattr(self, "_engines", {}).values():
            engine.post(partial(_close_if_unused, engine))

    def __repr__(self) -> str:
        addresses = ",".join(endpoint.address for endpoint in self._settings.endpoints)
        return f"<{type(self).__name__} {addresses}>"

    def lock(self, name: str, *, wait: float | None = None, value: str | bytes = b"") -> L:
        """Returns the exclusive lock `name`, to be used in a `with` statement.

        Requests are granted in the order of their arrival. `wait` is the limit in seconds, after
        which acquiring raises `Busy`: 0 only tries, and None waits for ever, through any outage.
        `value` is what observers see. Locks are not reentrant: each acquisition excludes the
        others, also within one thread or task.
        """
        return self._lock_type(self, spec(wait, want(name, value=value)))

    def read(self, name: str, *, wait: float | None = None) -> L:
        """Returns a read lock. Readers share it, and exclude `lock(name)`.

        A reader waits behind an earlier writer. So do not take it again while you hold it.
        """
        return self._lock_type(self, spec(wait, want(name, SHARED)))

    def semaphore(self, name: str, limit: int, *, weight: int = 1, wait: float | None = None) -> L:
        """Returns a claim to `weight` of the `limit` permits of the semaphore `name`.

        A semaphore is not created first. If clients give different limits, each holder's applies.
        """
        return self._lock_type(self, spec(wait, want(name, limit, weight)))

    def all(self, *locks: str | L, wait: float | None = None) -> L:
        """Returns up to 16 locks as one, with one token. Such requests cannot deadlock.

        Each is the name of an exclusive lock, or the result of `lock`, `read` or `semaphore`,
        whose own `wait` is ignored: `hf.all("account/1", hf.read("rates"), wait=30)`.
        """
        wants = [lock._spec.wants if isinstance(lock, BaseLock) else [want(lock)] for lock in locks]
        return self._lock_type(self, spec(wait, *(one for some in wants for one in some)))

    def _engine(self) -> Engine:
        """Returns this process's engine. A forked child gets a new one."""
        pid = os.getpid()
        return self._engines.get(pid) or self._engines.setdefault(pid, Engine(self._settings))

    def _begin_close(self, caller: object) -> tuple[Engine, float]:
        """Returns the engine, and how long to wait for its end."""
        engine = self._engine()
        for ticket in _tickets(engine):
            if ticket.keeper is caller:
                ticket.release()
        engine.shut_down()
        return engine, self._settings.grace + CLOSE_SECONDS


def candidacy(name: str, value: str | bytes) -> Spec:
    return Spec((want(name, value=value),), role=Role.LEADER)


def block(changes: Changes, is_ready: Callable[[], bool], timeout: float = inf) -> None:
    """Blocks the thread until `is_ready()`, or for `timeout` seconds."""
    deadline = time.monotonic() + timeout
    wakes: SimpleQueue[None] = SimpleQueue()
    listener = partial(wakes.put, None)
    try:
        changes.listeners.add(listener)
        while not is_ready() and (left := deadline - time.monotonic()) > 0:
            with suppress(Empty):
                wakes.get(timeout=min(left, _LONGEST_WAIT_SECONDS))
            while not wakes.empty():
                wakes.get()
    finally:
        changes.listeners.discard(listener)


def _tickets(engine: Engine) -> list[Ticket]:
    return [pending for pending in engine.pending.copy().values() if isinstance(pending, Ticket)]


def _close_if_unused(engine: Engine) -> None:
    if all(ticket.is_released for ticket in _tickets(engine)):
        engine.shut_down()


@atexit.register
def _close_at_exit() -> None:
    """Frees the locks at once. Only those of daemon threads that still run are left to expire."""
    closing = []
    for engine in engines.copy():
        if engine.is_inherited():
            continue
        for ticket in _tickets(engine):
            if ticket.thread is threading.current_thread() or not ticket.thread.is_alive():
                ticket.release()
        engine.shut_down()
        if all(ticket.is_released or not ticket.token for ticket in _tickets(engine)):
            closing.append(engine.finished)
    deadline = time.monotonic() + CLOSE_SECONDS
    for finished in closing:
        block(finished.changes, finished.is_settled, deadline - time.monotonic())
