"""Notices that a task was cancelled during the work of `once`, even if the work catches that.

The work runs in the caller's task, so the only evidence is that task's count of cancellations. A
child task would hide the caller's task-local state, and its enclosing locks, from the work.
"""

import asyncio
import gc
import inspect
import sys
import types
from collections.abc import Awaitable, Coroutine, Generator
from typing import Any, TypeVar, cast

T = TypeVar("T")

#: If a child fails while a `TaskGroup` waits at its end, the group cancels its own task. These
#: versions never take that back, so work that handles the failure would count as cancelled.
_GROUPS_MISCOUNT = sys.version_info < (3, 13)
#: These built-in awaitables have no attribute for what they run. It is their first referent.
_WRAPPERS = {
    "async_generator_asend",
    "async_generator_athrow",
    "anext_awaitable",
    "coroutine_wrapper",
}


class Cancellation:
    """The cancellations of a task from now on, without those that were taken back."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self._task, self._before = task, task.cancelling()

    def is_requested(self) -> bool:
        return self._task.cancelling() > self._before

    async def finish(self, returned: Awaitable[T]) -> T:
        """Returns the result of work that has `returned` this, or raises `CancelledError`."""
        if _GROUPS_MISCOUNT and inspect.iscoroutine(returned):
            returned = self._correcting(returned)
        # A plain function has done its work already, and an error here would repeat it.
        value = await returned if inspect.isawaitable(returned) else cast(T, returned)
        if self.is_requested():
            # One that is still undelivered must not also interrupt the record of the failure.
            await asyncio.sleep(0)
            raise asyncio.CancelledError
        return value

    @types.coroutine
    def _correcting(self, work: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
        """Like `await work`, but takes back the cancellations that its groups would leave."""
        try:
            awaited = work.send(None)
            while True:
                thrown, group = None, _group_that_may_miscount(work)
                try:
                    yield awaited
                except BaseException as error:
                    thrown = error
                    if group is not None and group._parent_cancel_requested:
                        self._task.uncancel()
                awaited = work.send(None) if thrown is None else work.throw(thrown)
        except StopIteration as end:
            return cast(T, end.value)


def _group_that_may_miscount(work: object) -> Any:
    """Returns the group at whose end `work` waits, if that has not yet cancelled the task."""
    while work is not None:
        if inspect.iscoroutine(work) and work.cr_code is asyncio.TaskGroup.__aexit__.__code__:
            group = inspect.getcoroutinelocals(work)["self"]
            # The group itself takes back a cancellation from before the end of its block.
            return None if group._parent_cancel_requested else group
        work = _awaited_by(work)
    return None


def _awaited_by(work: object) -> object:
    for name in ("cr_await", "ag_await", "gi_yieldfrom"):
        if hasattr(work, name):
            return getattr(work, name)
    return gc.get_referents(work)[0] if type(work).__name__ in _WRAPPERS else None
