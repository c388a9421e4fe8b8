"""Waiting for events, with one clock and one limit for the whole suite."""

import threading
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from subprocess import CalledProcessError
from typing import Generic, TypeVar

T = TypeVar("T")

# Seconds. Only a failing test waits this long.
PATIENCE: ContextVar[float] = ContextVar("patience", default=60.0)
RECIPE_ROUNDS = 4


def now() -> float:
    """The clock of the drivers' stamps."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@contextmanager
def patience(seconds: float) -> Iterator[None]:
    previous = PATIENCE.set(seconds)
    try:
        yield
    finally:
        PATIENCE.reset(previous)


def eventually(what: str, condition: Callable[[], object]) -> None:
    """Polls for a state that no event announces."""
    deadline = now() + PATIENCE.get()
    while not condition():
        assert now() < deadline, f"timed out: {what}"
        time.sleep(0.05)


def in_some_round(recipe: Callable[[], T]) -> T:
    """Repeats a failed run of a recipe, whose default timeouts a busy machine can exceed.

    Scenarios are never repeated: one failure may be a broken promise.
    """
    for _ in range(RECIPE_ROUNDS - 1):
        try:
            return recipe()
        except (AssertionError, CalledProcessError) as error:
            warnings.warn(f"a recipe is run again after: {error}", stacklevel=2)
    return recipe()


class Inbox(Generic[T]):
    """What a peer has sent. Each item can be taken once, and stays in the history."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._history: list[T] = []
        self._untaken: list[T] = []
        self._closed = False

    def put(self, item: T) -> None:
        with self._changed:
            self._history.append(item)
            self._untaken.append(item)
            self._changed.notify_all()

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def history(self) -> list[T]:
        with self._changed:
            return list(self._history)

    def take(self, what: str, matches: Callable[[T], bool] = lambda _: True) -> T:
        """Waits for the first matching item that has not been taken."""
        deadline = now() + PATIENCE.get()
        with self._changed:
            while True:
                for index, item in enumerate(self._untaken):
                    if matches(item):
                        return self._untaken.pop(index)
                assert not self._closed, f"the peer ended before {what}"
                assert self._changed.wait(deadline - now()), f"timed out: {what}"
