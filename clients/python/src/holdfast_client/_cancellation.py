"""Tells a cancellation of work from those that libraries use inside it.

`Task.cancelling()` alone cannot. Older versions of anyio, aiohttp and `TaskGroup` cancel the task
that calls them, catch that, and leave the count raised. So the exception of the work decides.
"""

from asyncio import CancelledError
from collections.abc import Iterator


def has_replaced_cancellation(error: BaseException) -> bool:
    """Whether `error` was raised during a cancellation that no timeout or group has claimed."""
    for link in _chain(error):
        if isinstance(link, TimeoutError | BaseExceptionGroup | CancelledError):
            return isinstance(link, CancelledError)
    return False


def was_cancelled_only_for(reason: object, error: CancelledError) -> bool:
    """Whether `error`, and each cancellation whose clean-up it has ended, has this message."""
    return all(it.args == (reason,) for it in _chain(error) if isinstance(it, CancelledError))


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    # A program can assign a context, and so form a cycle.
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__context__
