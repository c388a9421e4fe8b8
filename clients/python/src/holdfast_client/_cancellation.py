"""Notices that a task was cancelled during the work of `once`, even if the work catches that.

The work runs in the caller's task, so the only evidence is that task's count of cancellations.
"""

import asyncio
import inspect
import sys
import types
from collections.abc import Awaitable, Coroutine, Generator
from typing import Any, TypeVar, cast

T = TypeVar("T")

#: If a child fails while a `TaskGroup` waits at its end, the group cancels its own task. These
#: versions never take that back, so work that handles the failure would count as cancelled.
_GROUPS_MISCOUNT = sys.version_info < (3, 13)


class Cancellation:
    """The cancellations of a task from now on, without those that were taken back."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self._task, self._before = task, task.cancelling()
        self._corrected: object = None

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
                thrown = None
                try:
                    yield awaited
                except BaseException as error:
                    thrown = error
                    if (group := _miscounting_group(work)) not in (None, self._corrected):
                        self._corrected = group
                        self._task.uncancel()
                awaited = work.send(None) if thrown is None else work.throw(thrown)
        except StopIteration as end:
            return cast(T, end.value)


def _miscounting_group(work: object) -> object:
    """Returns the group at whose end `work` waits, if that has cancelled the task there."""
    while inspect.iscoroutine(work):
        if work.cr_code is asyncio.TaskGroup.__aexit__.__code__:
            names = inspect.getcoroutinelocals(work)
            # After an exception in its block, the group has corrected the count itself.
            if names["et"] is None and names["self"]._parent_cancel_requested:
                return names["self"]
        work = work.cr_await
    return None
